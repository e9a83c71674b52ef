//! Keeps the page `/ui` open in a headless browser.

use std::path::Path;
use std::process::Stdio;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::cluster::{Cluster, WAIT_TIMEOUT, eventually};

/// The names of the browser on Debian and on other systems.
const BROWSERS: [&str; 3] = ["chromium", "chromium-browser", "google-chrome"];

/// A Chromium process, driven over a pipe with the DevTools protocol.
pub(crate) struct Browser {
    process: Child,
    responses: BufReader<ChildStdout>,
    session: Option<Value>,
}

impl Browser {
    /// Opens the page of a node. Returns `None` if no browser is installed.
    pub(crate) async fn open(cluster: &Cluster, at: usize) -> Option<Self> {
        let Some(program) = BROWSERS.into_iter().find_map(crate::testkit::programs::find) else {
            eprintln!("SKIPPED: missing program: chromium");
            return None;
        };
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 >/dev/null 2>&1"#]).arg(program);
        command.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"]);
        command.args([
            "--disable-background-networking",
            "--disable-component-update",
            "--hide-scrollbars",
            "--remote-debugging-pipe",
        ]);
        command.arg(format!("--user-data-dir={}", cluster.scratch().join("browser").display()));
        command.args(rustix::process::geteuid().is_root().then_some("--no-sandbox")).arg("about:blank");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut process = command.spawn().expect("the browser starts");
        let responses = BufReader::new(process.stdout.take().expect("it is piped"));
        let mut browser = Self { process, responses, session: None };
        let url = format!("http://{}/ui", cluster.nodes[at].client);
        let mut target = browser.call("Target.createTarget", json!({ "url": url })).await;
        target["flatten"] = true.into();
        browser.session = Some(browser.call("Target.attachToTarget", target).await["sessionId"].take());
        Some(browser)
    }

    /// Waits until the page shows all these texts. The page is not loaded again.
    pub(crate) async fn wait_for_text(&mut self, texts: &[&str]) {
        eventually(&format!("{texts:?} on the page"), async || {
            let found = self.evaluate("document.body.innerText").await;
            let page = found.as_str()?;
            texts.iter().all(|text| page.contains(text)).then_some(())
        })
        .await;
    }

    /// Navigates to `url`. `login` is `user:password` for HTTP Basic authentication.
    pub(crate) async fn visit(&mut self, url: &str, login: Option<&str>) {
        if let Some(login) = login {
            let headers = json!({ "authorization": format!("Basic {}", BASE64_STANDARD.encode(login)) });
            self.call("Network.enable", json!({})).await;
            self.call("Network.setExtraHTTPHeaders", json!({ "headers": headers })).await;
        }
        self.call("Page.navigate", json!({ "url": url })).await;
    }

    /// Clicks the first link or button with this text, as soon as there is one.
    pub(crate) async fn click(&mut self, text: &str) {
        let find = format!(
            "[...document.querySelectorAll('a, button')].find((it) => it.textContent === {})",
            json!(text)
        );
        let click = format!("{{ const found = {find}; found?.click(); Boolean(found) }}");
        eventually(&format!("{text:?} to click"), async || {
            (self.evaluate(&click).await == true).then_some(())
        })
        .await;
    }

    /// Checks that the page fits a narrow and a wide window. Saves screenshots of both to `$KV_SCREENSHOTS`, if it is set.
    pub(crate) async fn assert_fits_viewport(&mut self, name: &str) {
        for (width, height, scheme) in [(390, 800, "dark"), (1200, 640, "light")] {
            let size = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
            self.call("Emulation.setDeviceMetricsOverride", size).await;
            let media = json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] });
            self.call("Emulation.setEmulatedMedia", media).await;
            if let Some(dir) = std::env::var_os("KV_SCREENSHOTS") {
                let screenshot = self.call("Page.captureScreenshot", json!({})).await;
                let screenshot = BASE64_STANDARD
                    .decode(screenshot["data"].as_str().expect("it is base64"))
                    .expect("it is");
                std::fs::write(Path::new(&dir).join(format!("{name}-{scheme}.png")), screenshot)
                    .expect("it is writable");
            }
            let fits = self.evaluate("document.documentElement.scrollWidth <= innerWidth").await;
            assert_eq!(fits, true, "{name} is wider than {width} pixels");
        }
    }

    /// Returns the value of a JavaScript expression in the page.
    pub(crate) async fn evaluate(&mut self, expression: &str) -> Value {
        self.call("Runtime.evaluate", json!({ "expression": expression })).await["result"]["value"].take()
    }

    async fn call(&mut self, method: &str, params: Value) -> Value {
        let mut command = json!({ "id": 1, "method": method, "params": params });
        if let Some(session) = &self.session {
            command["sessionId"] = session.clone();
        }
        let commands = self.process.stdin.as_mut().expect("it is piped");
        commands.write_all(format!("{command}\0").as_bytes()).await.expect("the browser runs");
        loop {
            let mut text = Vec::new();
            let read = timeout(2 * WAIT_TIMEOUT, self.responses.read_until(0, &mut text)).await;
            assert!(read.is_ok() && text.pop() == Some(0), "the browser does not answer {method}");
            let mut message: Value = serde_json::from_slice(&text).expect("the browser sends JSON");
            if message["id"] == 1 {
                return message["result"].take();
            }
        }
    }
}
