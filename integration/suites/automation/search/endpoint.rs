//! [`Endpoint`]: an embeddings server on loopback, with a tiny model and a choice of faults.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use nexus_harness::failure::{Check, ensure};
use nexus_harness::status;
use serde_json::{Value, json};

pub const KEY: &str = "key-of-the-endpoint";
/// Each topic is a dimension.
const TOPICS: [[&str; 2]; 3] = [["cat", "kitten"], ["ship", "boat"], ["bread", "loaf"]];

#[derive(Clone, Copy, Default, Debug, PartialEq)]
pub enum Fault {
    #[default]
    None,
    Silence,
    Hangup,
    Redirect,
    NotJson,
    WrongLength,
    Endless,
    /// It takes only two texts at a time.
    RateLimit,
}

#[derive(Default)]
pub struct State {
    pub fault: Fault,
    /// All texts that it has been sent.
    pub texts: Vec<String>,
    pub is_stopped: bool,
}

pub struct Endpoint {
    pub address: String,
    state: Arc<Mutex<State>>,
}

impl Endpoint {
    pub fn start() -> Check<Endpoint> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let endpoint = Endpoint { address: listener.local_addr()?.to_string(), state: Arc::default() };
        let state = endpoint.state.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !lock(&state).is_stopped) {
                let state = state.clone();
                std::thread::spawn(move || drop(serve(&stream, &state)));
            }
        });
        Ok(endpoint)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.state().is_stopped = true;
        let _ = TcpStream::connect(&self.address);
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> Check {
    let (mut input, mut head) = (BufReader::new(stream), String::new());
    while input.read_line(&mut head)? > 2 {}
    let is_azure = head.starts_with("POST /v1/embeddings?api-version=1 ");
    ensure!(is_azure || head.starts_with("POST /v1/embeddings "), "unexpected request: {head}");
    let credential = if is_azure { "api-key:" } else { "authorization: Bearer" };
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).unwrap_or_default().parse()?;
    let mut body = String::new();
    input.by_ref().take(length).read_to_string(&mut body)?;
    let request: Value = status::parse(&body)?;
    let texts: Vec<_> =
        request.get("input").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str).collect();
    let fault = {
        let mut state = lock(state);
        state.texts.extend(texts.iter().map(|text| (*text).to_owned()));
        state.fault
    };
    let embed = |(index, text): (usize, &&str)| {
        let mut vector =
            TOPICS.map(|words| words.iter().map(|word| text.matches(word).count() * 10).sum::<usize>()).to_vec();
        vector.extend(vec![1; if fault == Fault::WrongLength { 2 } else { 1 }]);
        if request.get("model") == Some(&json!("reversed")) {
            vector.reverse();
        }
        json!({"index": index, "embedding": vector})
    };
    let (status, reply) = match fault {
        _ if !head.contains(&format!("{credential} {KEY}\r")) => ("401 Unauthorized", head),
        _ if body.contains("indigestible") => ("400 Bad Request", String::new()),
        _ if texts.iter().any(|text| text.matches(',').count() > 300) => ("500 Internal Server Error", String::new()),
        Fault::RateLimit if texts.len() > 2 => ("429 Too Many Requests\r\nretry-after: 0", String::new()),
        Fault::Silence => return Ok(input.read_to_end(&mut Vec::new()).map(drop)?),
        Fault::Hangup => return Ok(()),
        Fault::Redirect => ("307 Temporary Redirect\r\nlocation: /v1/elsewhere", String::new()),
        Fault::NotJson => ("200 OK", head),
        Fault::Endless => ("200 OK", " ".repeat(17 << 20)),
        Fault::None | Fault::WrongLength | Fault::RateLimit => {
            ("200 OK", json!({"data": texts.iter().enumerate().rev().map(embed).collect::<Vec<_>>()}).to_string())
        }
    };
    Ok(stream.write_all(format!("HTTP/1.1 {status}\r\nconnection: close\r\n\r\n{reply}").as_bytes())?)
}
