//! Runs SeaweedFS, a real S3 server, on loopback and with TLS. `xtask/clients/install.sh` installs it.
//!
//! If the environment variable `MINIO` names a `minio` binary, such as that of conda-forge's `minio-server`, the tests
//! run against that server instead.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use kv_client::TcpConnector;
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::sleep;

use super::snapshot;
use crate::cluster::{WAIT_TIMEOUT, eventually, free_addresses, kvctl, kvd};
use crate::http::{exchange, request};
use crate::testkit::mock_bucket::set_s3_env;

const IDENTITIES: &str = r#"{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],
    "credentials": [{"accessKey": "key", "secretKey": "secret"}]}]}"#;

/// MinIO rejects the shorter secret of the other servers.
const MINIO_SECRET: &str = "long-secret";

const SERVICES: [&str; 4] = ["s3", "filer", "master", "volume"];

pub(super) struct S3Server {
    process: Child,
    directory: TempDir,
    /// The addresses of the services for HTTP, and then those for gRPC.
    addresses: Vec<String>,
    is_minio: bool,
}

fn split(address: &str) -> (&str, &str) {
    address.rsplit_once(':').expect("a host and a port")
}

fn seaweedfs(binary: &Path, directory: &Path, addresses: &[String]) -> Command {
    fs::write(directory.join("s3.json"), IDENTITIES).expect("the directory is writable");
    let (host, _) = split(&addresses[0]);
    let mut weed = Command::new(binary);
    weed.args([
        "server",
        "-s3",
        "-dir=.",
        "-master.telemetry=false",
        "-s3.config=s3.json",
        "-s3.port.iceberg=0",
    ]);
    weed.args(["-s3.cert.file=s3.pem", "-s3.key.file=s3-key.pem", "-s3.localSocket=s3.sock"]);
    weed.args(["-filer.localSocket=filer.sock", "-master.volumeSizeLimitMB=256", "-volume.max=100"]);
    weed.args(["-volume.minFreeSpace=0", "-ip", host, "-ip.bind", host]);
    for (at, service) in SERVICES.iter().enumerate() {
        weed.arg(format!("-{service}.port={}", split(&addresses[at]).1));
        weed.arg(format!("-{service}.port.grpc={}", split(&addresses[at + SERVICES.len()]).1));
    }
    weed
}

fn minio(binary: &Path, directory: &Path, address: &str) -> Command {
    for (from, to) in [("s3.pem", "public.crt"), ("s3-key.pem", "private.key")] {
        fs::copy(directory.join(from), directory.join(to)).expect("the directory is writable");
    }
    let mut minio = Command::new(binary);
    minio.args(["server", "--certs-dir", ".", "--address", address, "data"]);
    minio.env("MINIO_ROOT_USER", "key").env("MINIO_ROOT_PASSWORD", MINIO_SECRET);
    minio.env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off").env("HOME", directory);
    minio
}

impl S3Server {
    /// Starts a server with one bucket, named `bucket`. Returns `None` if SeaweedFS is needed but not installed.
    pub(super) async fn start() -> Option<Self> {
        let installed = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("clients/seaweedfs/bin/weed");
        let minio_binary = env::var_os("MINIO").map(PathBuf::from);
        let is_minio = minio_binary.is_some();
        let binary = minio_binary
            .or_else(|| Some(installed).filter(|path| path.is_file()))
            .or_else(|| crate::testkit::programs::find("weed"))?;
        let directory = tempfile::tempdir().expect("a directory");
        let addresses = free_addresses(2 * SERVICES.len());
        let (host, _) = split(&addresses[0]);
        let created =
            kvctl().args(["cert", "node", "s3", "--host", host, "--dir"]).arg(directory.path()).output();
        assert!(created.is_ok_and(|output| output.status.success()));
        let mut command = if is_minio {
            minio(&binary, directory.path(), &addresses[0])
        } else {
            seaweedfs(&binary, directory.path(), &addresses)
        };
        let log = File::create(directory.path().join("log")).expect("the directory is writable");
        command.current_dir(&directory).stdout(log.try_clone().expect("a descriptor")).stderr(log);
        let server =
            Self { process: command.spawn().expect("the server starts"), directory, addresses, is_minio };
        let mut client = kvd();
        server.configure_env(&mut client);
        eventually("the bucket", async || {
            sleep(Duration::from_millis(500)).await;
            tokio::net::TcpStream::connect(&server.addresses[0]).await.ok()?;
            if is_minio {
                // On a single drive, a bucket is a directory. MinIO must have formatted the drive first.
                let data = server.directory.path().join("data");
                fs::metadata(data.join(".minio.sys/format.json")).ok()?;
                fs::create_dir_all(data.join("bucket")).ok()?;
            } else {
                let create = request("POST", "/buckets/bucket/", &[], &[]);
                exchange(&TcpConnector, &server.addresses[1], &create, WAIT_TIMEOUT).await;
            }
            snapshot(&client, &["verify", "s3://bucket"])
                .err
                .contains("has no continuous backup")
                .then_some(())
        })
        .await;
        Some(server)
    }

    pub(super) fn configure_env(&self, command: &mut Command) {
        set_s3_env(command, &format!("https://{}", self.addresses[0]));
        command.env("SSL_CERT_FILE", self.directory.path().join("ca.pem"));
        if self.is_minio {
            command.env("AWS_SECRET_ACCESS_KEY", MINIO_SECRET);
        }
    }

    pub(super) fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).expect("the server runs");
    }
}

impl Drop for S3Server {
    fn drop(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
        for (service, address) in SERVICES.iter().zip(&self.addresses[SERVICES.len()..]) {
            _ = fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{}.sock", split(address).1));
        }
        if std::thread::panicking() {
            eprintln!(
                "--- the S3 server:\n{}",
                fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
            );
        }
    }
}
