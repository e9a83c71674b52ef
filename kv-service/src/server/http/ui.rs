//! Serves `/ui`, the cluster dashboard.

use std::sync::Arc;

use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode};

use crate::server::rpc::Api;
use crate::server::rpc::framing::Encoding;
use crate::server::rpc::responses::{Outgoing, text};

/// The Content Security Policy: the browser loads nothing from other hosts, and runs only the script of the
/// page.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      frame-ancestors 'none'; base-uri 'none'; form-action 'none'";

const HTML: &str = "text/html; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Static assets: path, content type and contents.
const FILES: [(&str, &str, &str); 20] = [
    ("/ui", HTML, include_str!("../../../ui/index.html")),
    ("/ui/app.js", SCRIPT, include_str!("../../../ui/app.js")),
    ("/ui/texts.js", SCRIPT, include_str!("../../../ui/texts.js")),
    ("/ui/top.js", SCRIPT, include_str!("../../../ui/top.js")),
    ("/ui/app.css", "text/css; charset=utf-8", include_str!("../../../ui/app.css")),
    ("/ui/keys", HTML, include_str!("../../../ui/keys/index.html")),
    ("/ui/keys/keys.css", "text/css; charset=utf-8", include_str!("../../../ui/keys/keys.css")),
    ("/ui/keys/main.js", SCRIPT, include_str!("../../../ui/keys/main.js")),
    ("/ui/keys/api.js", SCRIPT, include_str!("../../../ui/keys/api.js")),
    ("/ui/keys/bytes.js", SCRIPT, include_str!("../../../ui/keys/bytes.js")),
    ("/ui/keys/dom.js", SCRIPT, include_str!("../../../ui/keys/dom.js")),
    ("/ui/keys/diff.js", SCRIPT, include_str!("../../../ui/keys/diff.js")),
    ("/ui/keys/level.js", SCRIPT, include_str!("../../../ui/keys/level.js")),
    ("/ui/keys/changes.js", SCRIPT, include_str!("../../../ui/keys/changes.js")),
    ("/ui/keys/value.js", SCRIPT, include_str!("../../../ui/keys/value.js")),
    ("/ui/keys/protobuf.js", SCRIPT, include_str!("../../../ui/keys/protobuf.js")),
    ("/ui/keys/kubernetes.js", SCRIPT, include_str!("../../../ui/keys/kubernetes.js")),
    ("/ui/keys/undo.js", SCRIPT, include_str!("../../../ui/keys/undo.js")),
    ("/ui/request.js", SCRIPT, include_str!("../../../ui/request.js")),
    ("/ui/icon.svg", "image/svg+xml", include_str!("../../../ui/icon.svg")),
];

/// Returns the response to a request for the page, one of its files, or the state of the cluster.
pub(super) async fn handle(api: &Arc<Api>, path: &str) -> Response<Outgoing> {
    if path == "/ui/cluster" {
        return match api.service.cluster_json(api.user).await {
            Some(cluster) => Encoding::Json.unary_response(cluster.to_string().into()),
            None => text(StatusCode::SERVICE_UNAVAILABLE, "the node is stopping\n"),
        };
    }
    let Some((_, content_type, contents)) =
        FILES.iter().find(|(file, ..)| *file == path.trim_end_matches('/'))
    else {
        return text(StatusCode::NOT_FOUND, "404 page not found\n");
    };
    let body = match *content_type {
        HTML => with_relative_urls(contents, path).into(),
        _ => Bytes::from_static(contents.as_bytes()),
    };
    let mut response = Response::new(Outgoing::Text(body));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    // `no-cache` makes the browser load the new files after an upgrade of the node.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    response
}

/// Makes URLs relative, so that the page works behind a proxy's path prefix. A trailing slash in `path` adds one `../`.
fn with_relative_urls(html: &str, path: &str) -> String {
    let root = "../".repeat(path.matches('/').skip(1).count());
    html.replace("=\"/ui", &format!("=\"{root}ui"))
}
