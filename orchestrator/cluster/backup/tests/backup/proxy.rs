//! An HTTP proxy on loopback that injects faults in front of an S3 server. The VM tests and the benchmarks use it too.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

pub(crate) struct Request<'a> {
    pub(crate) method: &'a str,
    /// The path and the query.
    pub(crate) target: &'a str,
    pub(crate) body_bytes: u64,
}

#[derive(Clone, Copy)]
pub(crate) enum Fault {
    /// Answer with this status and S3 error code.
    Reject(u16, &'static str),
    /// Carry out the request, and close the connection after this many bytes of the response.
    Disconnect(u64),
}

/// The traffic, including that of failed requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counters {
    pub(crate) uploaded_bytes: u64,
    pub(crate) downloaded_bytes: u64,
    pub(crate) faults: u64,
}

/// It is called once a request's body has arrived, and may block to delay it.
type Rule = dyn Fn(&Request<'_>) -> Option<Fault> + Send + Sync;

/// It runs until the process exits.
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    server: SocketAddr,
    rule: Mutex<Arc<Rule>>,
    counters: Mutex<Counters>,
}

impl Proxy {
    pub(crate) fn start(server: SocketAddr) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let proxy = Arc::new(Self {
            address,
            server,
            rule: Mutex::new(Arc::new(|_| None)),
            counters: Mutex::default(),
        });
        let serving = Arc::clone(&proxy);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let proxy = Arc::clone(&serving);
                std::thread::spawn(move || proxy.serve(&client));
            }
        });
        proxy
    }

    /// Replaces the rule, and resets the counters.
    pub(crate) fn set_rule(
        &self,
        rule: impl Fn(&Request<'_>) -> Option<Fault> + Send + Sync + 'static,
    ) {
        *self.rule.lock().unwrap() = Arc::new(rule);
        *self.counters.lock().unwrap() = Counters::default();
    }

    pub(crate) fn counters(&self) -> Counters {
        *self.counters.lock().unwrap()
    }

    fn serve(&self, mut client: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let mut reader = BufReader::new(client);
        let head: Vec<String> = reader
            .by_ref()
            .lines()
            .map_while(Result::ok)
            .take_while(|line| !line.is_empty())
            .collect();
        let Some((method, target)) = head.first().and_then(|line| line.split_once(' ')) else {
            return Ok(());
        };
        let body_bytes = head
            .iter()
            .find_map(|line| {
                line.to_ascii_lowercase().strip_prefix("content-length: ")?.parse().ok()
            })
            .unwrap_or(0);
        let mut body = vec![0; body_bytes as usize];
        for piece in body.chunks_mut(1 << 16) {
            reader.read_exact(piece)?;
            self.counters.lock().unwrap().uploaded_bytes += piece.len() as u64;
        }
        let rule = Arc::clone(&self.rule.lock().unwrap());
        let fault = rule(&Request { method, target, body_bytes });
        self.counters.lock().unwrap().faults += u64::from(fault.is_some());
        let limit = match fault {
            Some(Fault::Reject(status, code)) => {
                return write!(
                    client,
                    "HTTP/1.1 {status} -\r\nContent-Type: text/html\r\nConnection: close\r\n\r\n<Error><Code>{code}</Code></Error>"
                );
            }
            Some(Fault::Disconnect(bytes)) => bytes,
            None => u64::MAX,
        };
        let mut server = TcpStream::connect(self.server)?;
        server.set_nodelay(true)?;
        server
            .write_all(format!("{}\r\nConnection: close\r\n\r\n", head.join("\r\n")).as_bytes())?;
        server.write_all(&body)?;
        let mut response = Vec::new();
        server.take(limit).read_to_end(&mut response)?;
        self.counters.lock().unwrap().downloaded_bytes += response.len() as u64;
        client.write_all(&response)
    }
}
