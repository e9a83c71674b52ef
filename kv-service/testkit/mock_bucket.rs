//! A mock S3 server with injectable faults, and a proxy. Nodes open a new connection for each request.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{env, thread};

pub(crate) struct Request {
    pub(crate) method: String,
    pub(crate) key: String,
    /// The whole HTTP request head, in lower case.
    pub(crate) head: String,
}

pub(crate) enum Behavior {
    Normal,
    /// An error response with this status and body.
    Refusal(u16, String),
    /// The connection ends after the first byte of the body.
    Truncated,
    Delayed(Duration),
}

type Rule = Box<dyn FnMut(&Request) -> Behavior + Send>;

#[derive(Default)]
pub(crate) struct State {
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    /// The method and the key of each request.
    pub(crate) requests: Vec<(String, String)>,
    rule: Option<Rule>,
}

pub(crate) struct MockBucket {
    address: String,
    state: Arc<Mutex<State>>,
}

/// Serves each connection on its own thread. Returns the address.
fn listen(serve: impl Fn(TcpStream) -> io::Result<()> + Clone + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("it is bound").to_string();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(stream));
        }
    });
    address
}

fn read_head(reader: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
    Ok(head)
}

/// Starts a proxy. Returns its address, and the heads of its requests.
pub(crate) fn proxy() -> (String, Arc<Mutex<Vec<String>>>) {
    let heads = Arc::<Mutex<Vec<String>>>::default();
    let seen = Arc::clone(&heads);
    let address = listen(move |mut client| {
        let head = read_head(&mut BufReader::new(&client))?;
        let mut server = TcpStream::connect(head.split(' ').nth(1).unwrap_or_default())?;
        seen.lock().expect("no panic").push(head);
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
        let mut back = (server.try_clone()?, client.try_clone()?);
        thread::spawn(move || io::copy(&mut back.0, &mut back.1));
        io::copy(&mut client, &mut server).map(drop)
    });
    (address, heads)
}

/// Sets the S3 endpoint and credentials. Without them, kvd would query the cloud's instance metadata service.
pub(crate) fn set_s3_env(command: &mut Command, endpoint: &str) {
    for (name, _) in
        env::vars().filter(|(name, _)| name.starts_with("AWS_") || name.to_uppercase().ends_with("_PROXY"))
    {
        command.env_remove(name);
    }
    command.env("AWS_ENDPOINT_URL", endpoint);
    // A key from a file often ends with a line break.
    command.env("AWS_ACCESS_KEY_ID", "key\n").env("AWS_SECRET_ACCESS_KEY", "secret\n");
}

impl MockBucket {
    pub(crate) fn start() -> Self {
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        Self { address: listen(move |stream| serve(&shared, &stream)), state }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }

    pub(crate) fn set_rule(&self, rule: impl FnMut(&Request) -> Behavior + Send + 'static) {
        self.state().rule = Some(Box::new(rule));
    }

    pub(crate) fn configure_env(&self, command: &mut Command) {
        set_s3_env(command, &format!("http://{}", self.address));
    }
}

fn serve(state: &Mutex<State>, mut stream: &TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let head = read_head(&mut reader)?;
    let words: Vec<_> = head.split(' ').take(2).collect();
    let [method, target] = words[..] else { return Ok(()) };
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let key = path.strip_prefix("/bucket/").unwrap_or_default().to_owned();
    let request = Request { method: method.to_owned(), key, head: head.to_ascii_lowercase() };
    let number_after = |start: &str| {
        let digits =
            request.head.split_once(start)?.1.split(|letter: char| !letter.is_ascii_digit()).next()?;
        digits.parse::<usize>().ok()
    };
    let mut request_body = vec![0; number_after("content-length: ").unwrap_or(0)];
    reader.read_exact(&mut request_body)?;
    let mut state = state.lock().expect("no panic");
    state.requests.push((request.method.clone(), request.key.clone()));
    let behavior = state.rule.as_mut().map_or(Behavior::Normal, |rule| rule(&request));
    let mut headers = "etag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n".to_owned();
    let (status, body) = match (&behavior, method) {
        (Behavior::Refusal(status, body), _) => (*status, body.clone().into_bytes()),
        (_, "PUT") => {
            (200, state.objects.insert(request.key.clone(), request_body).map_or(Vec::new(), |_| Vec::new()))
        }
        (_, "DELETE") => (204, state.objects.remove(&request.key).map_or(Vec::new(), |_| Vec::new())),
        _ if request.key.is_empty() => (200, list(&state.objects, query).into_bytes()),
        _ => match (state.objects.get(&request.key), number_after("range: bytes=")) {
            (None, _) => (404, Vec::new()),
            (Some(object), None) => (200, object.clone()),
            (Some(object), Some(first)) => {
                headers += &format!("content-range: bytes {first}-{}/{}\r\n", object.len() - 1, object.len());
                (206, object[first..].to_vec())
            }
        },
    };
    drop(state);
    if let Behavior::Delayed(time) = behavior {
        thread::sleep(time);
    }
    write!(stream, "HTTP/1.1 {status} X\r\n{headers}content-length: {}\r\n\r\n", body.len())?;
    match behavior {
        _ if method == "HEAD" => Ok(()),
        Behavior::Truncated => stream.write_all(&body[..1]),
        _ => stream.write_all(&body),
    }
}

fn list(objects: &BTreeMap<String, Vec<u8>>, query: &str) -> String {
    let value = |name: &str| {
        query.split('&').find_map(|pair| pair.strip_prefix(name)).unwrap_or_default().replace("%2F", "/")
    };
    let matching =
        objects.iter().filter(|(key, _)| key.starts_with(&value("prefix=")) && **key > value("start-after="));
    let time = "<LastModified>2026-01-01T00:00:00Z</LastModified>";
    let contents = matching.map(|(key, object)| {
        format!("<Contents><Key>{key}</Key><Size>{}</Size>{time}</Contents>", object.len())
    });
    format!("<ListBucketResult>{}</ListBucketResult>", contents.collect::<String>())
}
