//! Runs SeaweedFS, a real S3 server, on loopback and with TLS. `xtask/clients/install.sh` installs it.

use std::env;
use std::fs::{self, File};
use std::path::Path;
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

const SERVICES: [&str; 4] = ["s3", "filer", "master", "volume"];

pub(super) struct S3Server {
    process: Child,
    directory: TempDir,
    /// The addresses of the services for HTTP, and then those for gRPC.
    addresses: Vec<String>,
}

fn split(address: &str) -> (&str, &str) {
    address.rsplit_once(':').expect("a host and a port")
}

impl S3Server {
    /// Starts a server with one bucket, named `bucket`. Returns `None` if SeaweedFS is not installed.
    pub(super) async fn start() -> Option<Self> {
        let installed = Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name("clients/seaweedfs/bin/weed");
        let binary = Some(installed)
            .filter(|path| path.is_file())
            .or_else(|| crate::testkit::programs::find("weed"))?;
        let (directory, addresses) =
            (tempfile::tempdir().expect("a directory"), free_addresses(2 * SERVICES.len()));
        let (host, _) = split(&addresses[0]);
        let created =
            kvctl().args(["cert", "node", "s3", "--host", host, "--dir"]).arg(directory.path()).output();
        assert!(created.is_ok_and(|output| output.status.success()));
        fs::write(directory.path().join("s3.json"), IDENTITIES).expect("the directory is writable");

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
        let log = File::create(directory.path().join("log")).expect("the directory is writable");
        weed.current_dir(&directory).stdout(log.try_clone().expect("a descriptor")).stderr(log);
        let server = Self { process: weed.spawn().expect("the server starts"), directory, addresses };
        let mut client = kvd();
        server.configure_env(&mut client);
        eventually("the bucket", async || {
            sleep(Duration::from_millis(500)).await;
            tokio::net::TcpStream::connect(&server.addresses[0]).await.ok()?;
            let create = request("POST", "/buckets/bucket/", &[], &[]);
            exchange(&TcpConnector, &server.addresses[1], &create, WAIT_TIMEOUT).await;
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
                "--- SeaweedFS:\n{}",
                fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
            );
        }
    }
}
