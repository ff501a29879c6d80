//! A webhook's receiver on loopback, which records the requests that it accepts.

use std::{
    io::{self, BufRead as _, BufReader, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use serde_json::Value;

/// The path of every receiver's URL. It must appear in no output of the cluster.
pub const SECRET: &str = "T0KEN-0F-THE-H00K";
const READ_TIMEOUT: Duration = Duration::from_mins(1);

/// How a receiver treats a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Answer {
    /// Records it, and answers with status 200.
    #[default]
    Accept,
    /// Answers with status 503, and quotes its path.
    Refuse,
    /// Leaves its connection open.
    Never,
}

#[derive(Default)]
struct State {
    answer: Answer,
    /// The bodies of the accepted requests, or `null` for a ping.
    accepted: Vec<Value>,
    unanswered: Vec<TcpStream>,
}

/// Serves until it is dropped.
pub struct Receiver {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
    is_dropped: Arc<AtomicBool>,
}

impl Receiver {
    /// Listens on a free port.
    pub fn start() -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let receiver = Self { address, state: Arc::default(), is_dropped: Arc::default() };
        let state = Arc::clone(&receiver.state);
        let is_dropped = Arc::clone(&receiver.is_dropped);
        thread::spawn(move || {
            let streams = listener.incoming().take_while(|_| !is_dropped.load(Ordering::SeqCst));
            // A sender may be killed in the middle of a request.
            streams.flatten().for_each(|stream| drop(serve(stream, &state)));
        });
        Ok(receiver)
    }

    /// The URL to give to the cluster.
    pub fn url(&self) -> String {
        format!("http://{}/{SECRET}", self.address)
    }

    /// Applies to the requests from now on.
    pub fn set(&self, answer: Answer) {
        lock(&self.state).answer = answer;
    }

    /// The bodies of the accepted requests, oldest first. That of a ping is `null`.
    pub fn accepted(&self) -> Vec<Value> {
        lock(&self.state).accepted.clone()
    }

    /// The number of requests that have been left without an answer.
    pub fn unanswered(&self) -> usize {
        lock(&self.state).unanswered.len()
    }

    /// The accepted notifications of this `event`, such as `raised`, oldest first.
    pub fn notifications(&self, event: &str) -> Vec<Value> {
        let bodies = self.accepted();
        let all = bodies.iter().filter_map(|body| body["notifications"].as_array()).flatten();
        all.filter(|notification| notification["event"] == event).cloned().collect()
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.is_dropped.store(true, Ordering::SeqCst);
        // Wakes the thread.
        drop(TcpStream::connect(self.address));
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(mut stream: TcpStream, state: &Mutex<State>) -> io::Result<()> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    let mut reader = BufReader::new(&stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    reader.read_exact(&mut body)?;

    let mut state = lock(state);
    let status = match state.answer {
        Answer::Never => {
            state.unanswered.push(stream);
            return Ok(());
        }
        Answer::Accept if head.contains(SECRET) => {
            state.accepted.push(serde_json::from_slice(&body).unwrap_or_default());
            "200 OK"
        }
        Answer::Accept | Answer::Refuse => "503 Service Unavailable",
    };
    write!(stream, "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{SECRET}", SECRET.len())
}
