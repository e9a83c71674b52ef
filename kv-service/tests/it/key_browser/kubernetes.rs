//! Tests how the key browser shows Kubernetes objects.

use super::{run_in_shell, start, text, undo_command, url};
use crate::browser::Browser;

// Values that kube-apiserver 1.34.3 stored after `kubectl apply` or, for `UPDATED_DEPLOYMENT`, `kubectl set image`.
const DEPLOYMENT: &[u8] = include_bytes!("../../fixtures/kubernetes/deployment-1.bin");
const UPDATED_DEPLOYMENT: &[u8] = include_bytes!("../../fixtures/kubernetes/deployment-2.bin");
const SECRET: &[u8] = include_bytes!("../../fixtures/kubernetes/secret.bin");

/// The Secret's password as text, base64 and hex.
const PASSWORD: [&str; 3] = ["hunter2", "aHVudGVyMg", "68 75 6e"];

fn field(number: u32, contents: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &contents.to_vec(), &mut encoded);
    encoded
}

fn object(kind: &str, fields: &[u8]) -> Vec<u8> {
    let type_meta = [field(1, b"v1"), field(2, kind.as_bytes())].concat();
    [b"k8s\0".to_vec(), field(1, &type_meta), field(2, fields)].concat()
}

async fn assert_hides_password(page: &mut Browser, texts: &[&str]) {
    page.wait_for_text(texts).await;
    let html = page.evaluate("document.documentElement.outerHTML").await.to_string();
    assert!(!PASSWORD.iter().any(|form| html.contains(form)), "{html}");
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn a_deployment_is_decoded_and_bad_protobuf_falls_back_to_hex() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    for value in [DEPLOYMENT, UPDATED_DEPLOYMENT] {
        client.put("/registry/deployments/shop/web", value).await.unwrap();
    }
    page.visit(&url(&cluster, "key=/registry/deployments/shop/web"), None).await;
    page.wait_for_text(&["Deployment (apps/v1)", r#"namespace: "shop""#, r#"labels[app]: "web""#]).await;
    page.assert_fits_viewport("deployment").await;
    page.click("Diff").await;
    page.wait_for_text(&["unchanged lines"]).await;
    let changed =
        "[...document.querySelectorAll('ins, del')].map((it) => it.textContent.replace(/ +/, '')).join()";
    let expected = r#"-generation: 1,+generation: 2,-2: "nginx:1.27.0",+2: "nginx:1.27.1""#;
    assert_eq!(page.evaluate(changed).await, expected);
    page.assert_fits_viewport("deployment-diff").await;
    page.click("Show managedFields").await;
    page.wait_for_text(&[r#"manager: "kubectl-set""#]).await;

    let strings = [field(2, b"hi"), field(3, "<img src=x>\u{202e}\x1b".as_bytes())].concat();
    client.put("strings", object("<b>", &strings)).await.unwrap();
    page.visit(&url(&cluster, "key=strings"), None).await;
    page.wait_for_text(&["<b> (v1)", r#"2: "hi""#, r#"3: "<img src=x>\xe2\x80\xae\x1b""#]).await;

    for (key, value) in [
        ("truncated", DEPLOYMENT[..500].to_vec()),
        ("nested", object("Pod", &(0..2000).fold(Vec::new(), |inner, _| field(2, &inner)))),
        ("numerous", object("Pod", &b"\x10\x01".repeat(200_000))),
    ] {
        client.put(key, value).await.unwrap();
        page.visit(&url(&cluster, &format!("key={key}")), None).await;
        page.wait_for_text(&[&format!("All keys{key}"), "is malformed", "000000  6b 38 73 00"]).await;
    }
    page.assert_fits_viewport("undecodable").await;
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn secrets_stay_out_of_the_document_until_a_click() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    let json = br#"{"apiVersion":"v1","data":{"password":"aHVudGVyMg=="},"kind":"Secret"}"#;
    client.put("/own/secrets/shop/json", json).await.unwrap();
    client.put("/own/secrets/shop/sealed", b"k8s:enc:aescbc:v1:key1:\xff\x01").await.unwrap();
    client.put("copy", SECRET).await.unwrap();
    client.put("copy", DEPLOYMENT).await.unwrap();
    page.visit(&url(&cluster, "prefix=/own/secrets/shop/"), None).await;
    let listed = ["2 keys", "Undo…", "Secret (hidden)", "Encrypted by Kubernetes (aescbc:v1:key1)"];
    assert_hides_password(&mut page, &listed).await;
    page.assert_fits_viewport("secrets").await;
    page.click("json").await;
    for form in ["Text", "Hex", "JSON"] {
        page.click(form).await;
        assert_hides_password(&mut page, &["Show Secret"]).await;
    }
    page.click("Show Secret").await;
    page.wait_for_text(&[PASSWORD[1]]).await;
    client.delete("/own/secrets/shop/json").await.unwrap();
    assert_hides_password(&mut page, &["Its last value was", "Show Secret"]).await;

    page.visit(&url(&cluster, "key=copy&revision=5"), None).await;
    assert_hides_password(&mut page, &["Value at revision 5", "Show Secret"]).await;
    page.click("Show Secret").await;
    page.wait_for_text(&PASSWORD[..2]).await;
}

#[tokio::test]
#[ignore = "needs chromium"]
async fn the_command_for_a_deleted_namespace_restores_its_objects() {
    let Some((cluster, client, mut page)) = start(1).await else { return };
    let metadata = field(1, &field(1, b"shop"));
    let terminating = field(1, &[field(1, b"shop"), field(9, b"\x08\x01\x10\x00")].concat());
    for prefix in ["/registry", "/own/prefix"] {
        let namespace = format!("{prefix}/namespaces/shop");
        let deployment = format!("{prefix}/deployments/shop/web");
        client.put(&namespace, object("Namespace", &metadata)).await.unwrap();
        client.put(&deployment, DEPLOYMENT).await.unwrap();
        client.put(&namespace, object("Namespace", &terminating)).await.unwrap();
        client.delete(&deployment).await.unwrap();
        client.delete(&namespace).await.unwrap();
        page.visit(&url(&cluster, &format!("prefix={prefix}/&only=deletes")), None).await;
        page.wait_for_text(&[prefix, "--namespace shop"]).await;
        page.assert_fits_viewport("namespace").await;
        assert!(run_in_shell(&cluster, &undo_command(&mut page).await));
        assert_eq!(client.count(prefix).await.unwrap().value, 2);
    }

    client.put("/registry/pods/namespaces/shop", object("Pod", &metadata)).await.unwrap();
    client.delete("/registry/pods/namespaces/shop").await.unwrap();
    page.visit(&url(&cluster, "prefix=/registry/pods/"), None).await;
    page.wait_for_text(&["/registry/pods/namespaces/shop --rev"]).await;
    assert!(!text(&mut page).await.contains("--namespace"));
}
