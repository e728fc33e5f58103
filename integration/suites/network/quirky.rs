//! A small in-memory S3 server on loopback that behaves as particular providers are reported to. It has one bucket and
//! checks no signatures. Like Amazon S3, it always demands `Content-Length` on PUT and POST.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// A deviation from the plain protocol.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum Quirk {
    /// None.
    #[default]
    Plain,
    /// `If-Match` matches only without quotes, as at Ceph.
    UnquotedEtags,
    /// A conditional PUT gets 501, as at Backblaze B2.
    NoConditions,
    /// `If-Match` on a PUT is ignored.
    IgnoresIfMatch,
    /// All conditions of a PUT are ignored, as at Garage.
    IgnoresConditions,
    /// Every object says that it is in Glacier and stored with gzip. It is sent unpacked unless the client accepts gzip.
    ArchivedGzip,
    /// A copy gets status 200 with an error in the body.
    FailedCopies,
    /// Every request gets 503 until then.
    Throttled(Instant),
}

#[derive(Default)]
struct State {
    quirk: Quirk,
    objects: BTreeMap<String, Vec<u8>>,
    parts: BTreeMap<u32, Vec<u8>>,
    /// The key and the fields of each PUT that was carried out.
    puts: Vec<(String, BTreeMap<String, String>)>,
}

/// The server. It runs until the test process ends.
pub struct Quirky {
    /// Its URL.
    pub endpoint: String,
    state: Arc<Mutex<State>>,
}

struct Request {
    method: String,
    key: String,
    /// Query parameters, and headers by their lower-case names.
    fields: BTreeMap<String, String>,
    body: Vec<u8>,
}

/// Status, header lines and body.
type Reply = (u16, String, Vec<u8>);

impl Quirky {
    /// Starts a server with an empty bucket.
    pub fn start(quirk: Quirk) -> io::Result<Quirky> {
        let listener = TcpListener::bind(("127.0.0.1", 0))?;
        let state = Arc::new(Mutex::new(State { quirk, ..State::default() }));
        let server = Quirky { endpoint: format!("http://{}", listener.local_addr()?), state: state.clone() };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = state.clone();
                std::thread::spawn(move || serve(stream, &state));
            }
        });
        Ok(server)
    }

    /// Changes the quirk for all later requests.
    pub fn set(&self, quirk: Quirk) {
        lock(&self.state).quirk = quirk;
    }

    /// The headers of each PUT that has stored an object under `key`.
    pub fn puts(&self, key: &str) -> Vec<BTreeMap<String, String>> {
        lock(&self.state).puts.iter().filter(|(stored, _)| stored == key).map(|(_, fields)| fields.clone()).collect()
    }

    /// The keys of all objects.
    pub fn keys(&self) -> Vec<String> {
        lock(&self.state).objects.keys().cloned().collect()
    }

    /// The content of an object.
    pub fn object(&self, key: &str) -> Option<Vec<u8>> {
        lock(&self.state).objects.get(key).cloned()
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(stream: TcpStream, state: &Mutex<State>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut stream = BufReader::new(stream);
    loop {
        let request = read_request(&mut stream)?;
        let (status, headers, body) = lock(state).answer(&request);
        let mut reply = format!("HTTP/1.1 {status} X\r\n{headers}content-length: {}\r\n\r\n", body.len()).into_bytes();
        if request.method != "HEAD" {
            reply.extend(body);
        }
        stream.get_mut().write_all(&reply)?;
    }
}

fn read_request(stream: &mut BufReader<TcpStream>) -> io::Result<Request> {
    let mut head = String::new();
    while stream.read_line(&mut head)? > 2 {}
    let (method, rest) = head.split_once(' ').ok_or(io::ErrorKind::UnexpectedEof)?;
    let target = rest.split(' ').next().unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let parameters = query.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    let headers = head.lines().skip(1).filter_map(|line| line.split_once(": "));
    let fields: BTreeMap<_, _> =
        parameters.chain(headers).map(|(name, value)| (name.to_lowercase(), decode(value))).collect();
    let mut body = vec![0; fields.get("content-length").and_then(|length| length.parse().ok()).unwrap_or(0)];
    stream.read_exact(&mut body)?;
    Ok(Request { method: method.to_owned(), key: decode(path.splitn(3, '/').nth(2).unwrap_or_default()), fields, body })
}

/// The tests' keys have no other character that needs encoding.
fn decode(text: &str) -> String {
    text.replace("%2F", "/")
}

fn etag(content: &[u8]) -> String {
    let mut hasher = DefaultHasher::new();
    content.hash(&mut hasher);
    format!("{:016x}", hasher.finish())
}

fn xml(root: &str, content: &str) -> Reply {
    (200, String::new(), format!("<?xml version=\"1.0\"?><{root}>{content}</{root}>").into_bytes())
}

fn error(status: u16, code: &str) -> Reply {
    (status, String::new(), xml("Error", &format!("<Code>{code}</Code>")).2)
}

fn object_headers(content: &[u8]) -> String {
    format!("etag: \"{}\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n", etag(content))
}

impl Request {
    fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }
}

impl State {
    fn answer(&mut self, request: &Request) -> Reply {
        let has = |name| request.field(name).is_some();
        match request.method.as_str() {
            _ if matches!(self.quirk, Quirk::Throttled(end) if Instant::now() < end) => error(503, "SlowDown"),
            "PUT" | "POST" if !has("content-length") => error(411, "MissingContentLength"),
            "GET" if has("uploads") => xml("ListMultipartUploadsResult", ""),
            "GET" if has("list-type") => self.list(request),
            "GET" | "HEAD" => self.get(request),
            "POST" if has("uploads") => xml("InitiateMultipartUploadResult", "<UploadId>1</UploadId>"),
            "PUT" if has("uploadid") => {
                let number = request.field("partnumber").and_then(|number| number.parse().ok()).unwrap_or(0);
                self.parts.insert(number, request.body.clone());
                (200, object_headers(&request.body), Vec::new())
            }
            "POST" if has("uploadid") => {
                let content = std::mem::take(&mut self.parts).into_values().collect::<Vec<_>>().concat();
                self.store(request, content, "CompleteMultipartUploadResult")
            }
            "POST" => {
                let body = String::from_utf8_lossy(&request.body);
                self.objects.retain(|key, _| !body.contains(&format!("<Key>{key}</Key>")));
                xml("DeleteResult", "")
            }
            "PUT" => self.put(request),
            _ => {
                self.objects.remove(&request.key);
                (204, String::new(), Vec::new())
            }
        }
    }

    fn store(&mut self, request: &Request, content: Vec<u8>, result: &str) -> Reply {
        let reply = xml(result, &format!("<ETag>\"{}\"</ETag>", etag(&content)));
        self.objects.insert(request.key.clone(), content);
        reply
    }

    fn is_changed(&self, request: &Request) -> bool {
        request.field("if-match").is_some_and(|wanted| {
            let wanted = if self.quirk == Quirk::UnquotedEtags { wanted } else { wanted.trim_matches('"') };
            self.objects.get(&request.key).is_none_or(|content| etag(content) != wanted)
        })
    }

    fn put(&mut self, request: &Request) -> Reply {
        if let Some((_, source)) = request.field("x-amz-copy-source").and_then(|source| source.split_once('/')) {
            return match self.objects.get(source).cloned() {
                _ if self.quirk == Quirk::FailedCopies => error(200, "InvalidRequest"),
                Some(content) => self.store(request, content, "CopyObjectResult"),
                None => error(404, "NoSuchKey"),
            };
        }
        let is_create = request.field("if-none-match").is_some();
        if self.quirk == Quirk::NoConditions && (is_create || request.field("if-match").is_some()) {
            return error(501, "NotImplemented");
        }
        let is_unmet = is_create && self.objects.contains_key(&request.key)
            || self.quirk != Quirk::IgnoresIfMatch && self.is_changed(request);
        if is_unmet && self.quirk != Quirk::IgnoresConditions {
            return error(412, "PreconditionFailed");
        }
        self.puts.push((request.key.clone(), request.fields.clone()));
        self.objects.insert(request.key.clone(), request.body.clone());
        (200, object_headers(&request.body), Vec::new())
    }

    fn get(&self, request: &Request) -> Reply {
        let Some(content) = self.objects.get(&request.key) else { return error(404, "NoSuchKey") };
        if self.is_changed(request) {
            return error(412, "PreconditionFailed");
        }
        let mut headers = object_headers(content);
        if self.quirk == Quirk::ArchivedGzip {
            if request.method == "GET" && request.field("accept-encoding") != Some("gzip") {
                return (200, headers, b"unpacked".to_vec());
            }
            headers += "content-encoding: gzip\r\nx-amz-storage-class: GLACIER\r\n";
        }
        let Some((first, last)) =
            request.field("range").and_then(|range| range.strip_prefix("bytes=")?.split_once('-'))
        else {
            return (200, headers, content.clone());
        };
        let (first, size) = (first.parse().unwrap_or(0), content.len());
        let last = last.parse().unwrap_or(usize::MAX).min(size.saturating_sub(1));
        match content.get(first..=last) {
            Some(part) => (206, format!("{headers}content-range: bytes {first}-{last}/{size}\r\n"), part.to_vec()),
            None => error(416, "InvalidRange"),
        }
    }

    /// Everything is on one page, which ends with an empty continuation token.
    fn list(&self, request: &Request) -> Reply {
        let (prefix, after) = (request.field("prefix").unwrap_or(""), request.field("start-after").unwrap_or(""));
        let entry = |(key, content): (&String, &Vec<u8>)| {
            let rest = key.strip_prefix(prefix).filter(|_| key.as_str() > after)?;
            Some(match rest.split_once('/').filter(|_| request.field("delimiter").is_some()) {
                Some((name, _)) => format!("<CommonPrefixes><Prefix>{prefix}{name}/</Prefix></CommonPrefixes>"),
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size><ETag>\"{}\"</ETag>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    content.len(),
                    etag(content)
                ),
            })
        };
        let mut entries: Vec<String> = self.objects.iter().filter_map(entry).collect();
        entries.dedup();
        xml("ListBucketResult", &format!("{}<NextContinuationToken/>", entries.concat()))
    }
}
