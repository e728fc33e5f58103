//! Reads and rewrites the HTTP/1 messages that are exchanged with a proxy.
//!
//! Outside a tunnel, each request tells the proxy where to connect. The command's bytes therefore never pass as they are:
//! the relay writes the target and the framing itself, and sends exactly one request on a connection.

use std::io::{self, Read, Write};

use super::Endpoint;

const MAX_HEAD_BYTES: usize = 64 * 1024;
/// The headers that concern only one connection.
const HOP_HEADERS: [&str; 5] = ["connection", "keep-alive", "proxy-connection", "proxy-authorization", "upgrade"];
/// The headers of a request that the relay writes or answers itself.
const OWN_HEADERS: [&str; 4] = ["host", "content-length", "transfer-encoding", "expect"];

fn malformed() -> io::Error {
    io::Error::other("an HTTP message to or from the proxy is malformed")
}

/// Reads one byte at a time, because what follows a head may belong to a tunnel.
fn read_line(stream: &mut impl Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    let mut byte = [0];
    loop {
        stream.read_exact(&mut byte)?;
        match byte {
            [b'\n'] => break,
            // Another parser might take a lone carriage return for the end of a line.
            _ if line.len() >= max_bytes || line.ends_with(b"\r") => return Err(malformed()),
            [byte] if byte.is_ascii_control() && !b"\t\r".contains(&byte) => return Err(malformed()),
            [byte] => line.push(byte),
        }
    }
    line.pop_if(|last| *last == b'\r');
    Ok(line)
}

/// Reads the lines of a head, up to and including the empty one, for `httparse`.
fn read_head(mut stream: impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    loop {
        let line = read_line(&mut stream, MAX_HEAD_BYTES.saturating_sub(head.len()))?;
        head.extend(&line);
        head.extend(b"\r\n");
        if line.is_empty() {
            return Ok(head);
        }
    }
}

/// Room for as many headers as a head has lines.
fn room_for_headers(head: &[u8]) -> Vec<httparse::Header<'_>> {
    vec![httparse::EMPTY_HEADER; head.split(|byte| *byte == b'\n').count()]
}

struct Header {
    name: String,
    value: Vec<u8>,
}

/// The headers of a request or response.
struct Headers(Vec<Header>);

impl Headers {
    fn of(parsed: &[httparse::Header<'_>]) -> Self {
        Self(
            parsed.iter().map(|header| Header { name: header.name.to_owned(), value: header.value.to_vec() }).collect(),
        )
    }

    /// The value of a header, in lower case.
    fn get(&self, name: &str) -> Option<String> {
        let header = self.0.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
        Some(String::from_utf8_lossy(&header.value).to_ascii_lowercase())
    }

    fn encode(&self, start: String, left_out: &[&str]) -> Vec<u8> {
        let mut bytes = start.into_bytes();
        for Header { name, value } in &self.0 {
            if !HOP_HEADERS.iter().chain(left_out).any(|other| name.eq_ignore_ascii_case(other)) {
                bytes.extend([name.as_bytes(), b": ", value, b"\r\n"].concat());
            }
        }
        bytes.extend(b"Connection: close\r\n\r\n");
        bytes
    }
}

/// The status line and the headers of a response.
pub(crate) struct Head {
    pub status: u16,
    status_line: String,
    headers: Headers,
}

impl Head {
    pub(crate) fn read(stream: impl Read) -> io::Result<Self> {
        let bytes = read_head(stream)?;
        let mut headers = room_for_headers(&bytes);
        let mut response = httparse::Response::new(&mut headers);
        // Some proxies pad their status line.
        let parsed = httparse::ParserConfig::default()
            .allow_multiple_spaces_in_response_status_delimiters(true)
            .parse_response(&mut response, &bytes);
        if !parsed.is_ok_and(|parsed| parsed.is_complete()) {
            return Err(malformed());
        }
        let minor_version = response.version.ok_or_else(malformed)?;
        let status = response.code.ok_or_else(malformed)?;
        let status_line = format!("HTTP/1.{minor_version} {status} {}\r\n", response.reason.unwrap_or_default());
        Ok(Self { status, status_line, headers: Headers::of(response.headers) })
    }

    pub(crate) fn has(&self, header: &str) -> bool {
        self.headers.get(header).is_some()
    }

    /// Encodes it as the last message of its connection.
    pub(crate) fn encode_as_last(&self) -> Vec<u8> {
        self.headers.encode(self.status_line.clone(), &[])
    }
}

enum Body {
    None,
    Bytes(u64),
    Chunked,
}

/// A request of the command, whose body has not been read yet.
pub(crate) struct Request {
    method: String,
    /// Where it is to go, if it is addressed to a proxy.
    pub target: Option<Endpoint>,
    /// Without the leading slash.
    path: String,
    version: String,
    headers: Headers,
    body: Body,
}

impl Request {
    pub(crate) fn read(stream: impl Read) -> io::Result<Self> {
        let bytes = read_head(stream)?;
        let mut headers = room_for_headers(&bytes);
        let mut request = httparse::Request::new(&mut headers);
        if !request.parse(&bytes).is_ok_and(|parsed| parsed.is_complete()) {
            return Err(malformed());
        }
        let method = request.method.ok_or_else(malformed)?;
        let url = request.path.ok_or_else(malformed)?;
        let version = format!("HTTP/1.{}", request.version.ok_or_else(malformed)?);
        let headers = Headers::of(request.headers);
        // The reply to TRACE would show the proxy's password.
        let is_method = method != "TRACE" && method.bytes().all(|byte| byte.is_ascii_uppercase());
        if !is_method || !url.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(malformed());
        }
        let (target, path) = if method == "CONNECT" {
            (Endpoint::parse(url, 443), "")
        } else if let Some(rest) = url.strip_prefix("http://") {
            let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
            (Endpoint::parse(authority, 80), path)
        } else {
            (None, url.strip_prefix('/').ok_or_else(malformed)?)
        };
        let body = match (headers.get("transfer-encoding").as_deref(), headers.get("content-length")) {
            (None, None) => Body::None,
            (None, Some(length)) => Body::Bytes(length.parse().map_err(|_| malformed())?),
            (Some("chunked"), None) if version == "HTTP/1.1" => Body::Chunked,
            _ => return Err(malformed()),
        };
        // A proxy that expects no body would read it as a further request.
        if matches!(method, "GET" | "HEAD") && !matches!(body, Body::None | Body::Bytes(0)) {
            return Err(malformed());
        }
        Ok(Self { method: method.to_owned(), target, path: path.to_owned(), version, headers, body })
    }

    pub(crate) fn is_for_tunnel(&self) -> bool {
        self.method == "CONNECT"
    }

    pub(crate) fn expects_continue(&self) -> bool {
        self.headers.get("expect").is_some()
    }

    /// Sends it to `target`, whatever it names itself. `proxy_headers` are given if
    /// `server` is a proxy.
    pub(crate) fn send(
        &self,
        target: &Endpoint,
        proxy_headers: Option<&str>,
        mut client: impl Read,
        mut server: impl Write,
    ) -> io::Result<()> {
        if self.is_for_tunnel() {
            return Err(malformed());
        }
        let Self { method, path, version, .. } = self;
        let authority = target.to_string();
        let host = authority.strip_suffix(":80").unwrap_or(&authority);
        let mut start = match proxy_headers {
            Some(headers) => format!("{method} http://{host}/{path} {version}\r\nHost: {host}\r\n{headers}"),
            None => format!("{method} /{path} {version}\r\nHost: {host}\r\n"),
        };
        match self.body {
            Body::None => {}
            Body::Bytes(length) => start += &format!("Content-Length: {length}\r\n"),
            Body::Chunked => start += "Transfer-Encoding: chunked\r\n",
        }
        server.write_all(&self.headers.encode(start, &OWN_HEADERS))?;
        match self.body {
            Body::None => Ok(()),
            Body::Bytes(length) => copy_exactly(&mut client, &mut server, length),
            Body::Chunked => copy_chunks(&mut client, &mut server),
        }
    }
}

fn copy_exactly(client: &mut impl Read, server: &mut impl Write, length: u64) -> io::Result<()> {
    if io::copy(&mut client.take(length), server)? < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(())
}

fn copy_chunks(client: &mut impl Read, server: &mut impl Write) -> io::Result<()> {
    loop {
        let line = read_line(client, MAX_HEAD_BYTES)?;
        let length = u32::from_str_radix(&String::from_utf8_lossy(&line), 16).map_err(|_| malformed())?;
        server.write_all(format!("{length:x}\r\n").as_bytes())?;
        copy_exactly(client, server, length.into())?;
        if !read_line(client, MAX_HEAD_BYTES)?.is_empty() {
            return Err(malformed());
        }
        server.write_all(b"\r\n")?;
        if length == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn for_proxy(text: &str) -> io::Result<String> {
        let mut client = text.as_bytes();
        let mut sent = Vec::new();
        Request::read(&mut client)?.send(&Endpoint::new("a.test", 80), Some(""), client, &mut sent)?;
        Ok(String::from_utf8(sent).unwrap())
    }

    #[test]
    fn the_proxy_gets_one_request_for_the_allowed_host() {
        for (framing, body) in [("Content-Length: 2", "hi"), ("Transfer-Encoding: chunked", "2\r\nhi\r\n0\r\n\r\n")] {
            let first = format!("PUT http://b.test/x HTTP/1.1\r\nHost: b.test\r\n{framing}\r\nA: b\r\n\r\n{body}");
            assert_eq!(
                for_proxy(&format!("{first}GET http://b.test/ HTTP/1.1\r\n\r\n")).unwrap(),
                format!(
                    "PUT http://a.test/x HTTP/1.1\r\nHost: a.test\r\n{framing}\r\nA: b\r\nConnection: close\r\n\r\n{body}"
                )
            );
        }
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        for head in [
            "GET @b.test/ HTTP/1.1",
            "CONNECT b.test:443 HTTP/1.1",
            "TRACE / HTTP/1.1",
            "GET / HTTP/1.1\r\nA: b\rHost: b.test",
            "GET / HTTP/1.1\r\nContent-Length: 1",
            "PUT / HTTP/1.1\r\nContent-Length : 1",
            "PUT / HTTP/1.1\r\nA: b\r\n Content-Length: 1",
            "PUT / HTTP/1.1\r\nContent(Length): 1",
            "PUT / HTTP/1.1\r\nContent-Length: 1\r\nTransfer-Encoding: chunked",
        ] {
            assert!(for_proxy(&format!("{head}\r\n\r\n0\r\n\r\n")).is_err(), "{head}");
        }
    }

    #[test]
    fn the_bytes_after_a_head_are_left_for_the_tunnel() {
        let mut stream = &b"HTTP/1.1 200 OK\r\nA: b\r\n\r\nSSH"[..];
        assert_eq!(Head::read(&mut stream).unwrap().status, 200);
        assert_eq!(stream, b"SSH");
    }
}
