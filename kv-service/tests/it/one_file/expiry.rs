//! Certificates that the nodes do not issue must not expire unseen.

use super::*;

impl Site {
    async fn issue(&self, arguments: &str) {
        self.kvctl(&format!("cert {arguments}")).await.succeeds();
    }

    async fn start_with_own_certificates() -> Self {
        let mut site = Self::init(1).await;
        site.issue(&format!("node n1 --host {}", site.nodes[0].name)).await;
        site.issue("client root").await;
        let Node { client, peer, .. } = &site.nodes[0];
        let files = "--tls-ca certs/ca.pem --tls-cert certs/n1.pem --tls-key certs/n1-key.pem";
        let mut command =
            site.command(kvd(), &format!("run --dir data --client {client} --peer {peer} {files}"));
        site.nodes[0].spawn(&mut command).unwrap();
        site
    }

    async fn with_certificate(&self, name: &str, arguments: &str) -> CommandOutput {
        let files =
            format!("--tls-ca certs/ca.pem --tls-cert certs/{name}.pem --tls-key certs/{name}-key.pem");
        self.kvctl(&format!("-e {} {files} {arguments}", self.nodes[0].client)).await
    }

    async fn findings(&self) -> [String; 2] {
        let files = "--cacert certs/ca.pem --cert certs/root.pem --key certs/root-key.pem";
        let arguments = format!("-sS --noproxy * {files} https://{}/metrics", self.nodes[0].client);
        let metrics = run(self.command(Command::new(programs::require("curl")), &arguments)).await.succeeds();
        [self.with_certificate("root", "doctor --seconds 0").await.out, metrics.out]
    }
}

#[tokio::test]
async fn a_client_certificate_is_named_from_30_days_before_its_end_until_it_is_renewed() {
    let site = Site::start_with_own_certificates().await;
    for (name, days) in [("billing", 3), ("hourly", 1), ("later", 40)] {
        site.issue(&format!("client {name} --days {days}")).await;
        site.with_certificate(name, "put key value").await.succeeds();
    }
    site.nodes[0].wait_for_log("the client certificate \"CN=billing\" expires at").await;
    for text in site.findings().await {
        assert!(
            text.contains("CN=billing") && !text.contains("CN=hourly") && !text.contains("CN=later"),
            "{text}"
        );
    }
    for file in ["certs/billing.pem", "certs/billing-key.pem"] {
        fs::remove_file(site.path(file)).unwrap();
    }
    site.issue("client billing --days 4").await;
    site.with_certificate("billing", "put key value").await.succeeds();
    assert!(!site.findings().await.concat().contains("CN=billing"));

    site.issue("client expired --days 0").await;
    eventually("the error to name the certificate", async || {
        let said = site.with_certificate("expired", "--timeout 1s get key").await.err;
        (said.contains("certs/expired.pem") && said.contains("\"CN=expired\" has expired")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_refused_file_is_named_until_it_is_corrected() {
    let site = Site::start_with_own_certificates().await;
    site.with_certificate("root", "put key value").await.succeeds();
    let good = site.read("certs/n1.pem");
    for (text, is_refused) in [("damaged", true), (&*good, false)] {
        fs::write(site.path("certs/n1.pem"), text).unwrap();
        eventually("doctor and the metrics to agree", async || {
            site.findings().await.iter().all(|text| text.contains("certs/n1.pem") == is_refused).then_some(())
        })
        .await;
    }
}
