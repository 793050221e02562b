//! The way to servers of others that a machine has: HTTP/1.1 over TLS, to URLs and to the pods of Services.
//!
//! ```text
//!  Callee ── [`doors`] ──► a kept connection, or a new one ── [`trust`] ──► one request ──► an answer with an end
//! ```
//!
//! A pod is reached through its node ([`PodStreams::reach`]), so from every voter, and whatever slices say it is nothing but a pod of
//! the Service's namespace. A redirection is an answer like any other that is no success.

use std::future::ready;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::header::{ACCEPT, CONTENT_TYPE, HOST, USER_AGENT};
use http::{HeaderValue, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use podium_store::StoreHandle;
use podium_types::object::str_at;
use tokio::net::TcpStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};

use super::answers::Answers;
use super::doors::{Address, Door, Doors};
use super::gates::Gates;
use super::kept::{Kept, Line};
use super::{Call, CallError, Callbacks, Callee, Manners, Patience, trust, unreachable};
use crate::streams::{Connection, PodStreams};

/// Calls under way to one server; more wait for their turn. One that answers in 50 ms takes more than a store commits.
const CALLS_OF_SERVER: usize = 64;
/// Connections to the pods of one node: half of what a machine takes from another, so the store and `kubectl exec` keep theirs.
const LINES_OF_NODE: usize = 128;
/// How many of them are being opened at once: half of the handshakes that a machine takes from another.
const OPENINGS_OF_NODE: usize = 8;
/// When the next pod is tried beside one that has not answered: its machine may be dead, and not known to be.
const HEAD_START: Duration = Duration::from_millis(250);
/// How many pods of a Service are tried for one call.
const MOST_TRIED: usize = 8;

/// See the module.
pub struct Https {
    doors: Doors,
    streams: OnceLock<Arc<dyn PodStreams>>,
    /// In PEM.
    own_authorities: String,
    kept: Kept,
    answers: Answers,
    calls: Gates<CALLS_OF_SERVER>,
    lines: Gates<LINES_OF_NODE>,
    openings: Gates<OPENINGS_OF_NODE>,
}

/// A connection with a server that has proven who it is.
struct Opened {
    door: Door,
    connection: Connection,
    place: Option<OwnedSemaphorePermit>,
}

impl Https {
    /// One that finds Services in this store. It reaches none of them before [`Https::reach_pods_by`].
    #[must_use]
    pub fn new(store: Arc<dyn StoreHandle>) -> Self {
        Self {
            doors: Doors::new(store),
            streams: OnceLock::new(),
            own_authorities: String::new(),
            kept: Kept::default(),
            answers: Answers::default(),
            calls: Gates::default(),
            lines: Gates::default(),
            openings: Gates::default(),
        }
    }

    /// The same for which these authorities, in PEM, count as public ones.
    #[must_use]
    pub fn trusting(self, own_authorities: String) -> Self {
        Self { own_authorities, ..self }
    }

    /// Says how pods are reached, once: what does that is made later than the pipeline, which it needs.
    pub fn reach_pods_by(&self, streams: Arc<dyn PodStreams>) {
        let _ = self.streams.set(streams);
    }

    async fn exchange(
        &self,
        callee: &Callee,
        call: &Call,
        most_bytes: usize,
    ) -> Result<Bytes, CallError> {
        let address = Address::of(&callee.place)?;
        let _turn = self.calls.enter(&address.authority).await;
        let doors = self.doors.of(&callee.place, &address)?;
        let server = Kept::server(&address, callee, &call.manners);
        let mut answered = None;
        if let Some(mut line) = self.kept.take(&server, &doors) {
            // That its server has closed it may be found out only now.
            answered = ask(&mut line, request(&address, call)?).await.ok().map(|it| (line, it));
        }
        let (line, response) = match answered {
            Some(answered) => answered,
            None => {
                let opened = self.open(&address, &doors, callee, (&call.manners, true)).await?;
                let mut line = speak(opened).await?;
                let response = ask(&mut line, request(&address, call)?).await?;
                (line, response)
            }
        };
        if !response.status().is_success() {
            return Err(CallError::Refused(response.status().as_u16()));
        }
        let body = self.answers.read(response.into_body(), most_bytes).await?;
        self.kept.keep(server, line);
        Ok(body)
    }

    /// The first of these doors that opens. What is `counted` takes one of the places of its node.
    async fn open(
        &self,
        address: &Address,
        doors: &[Door],
        callee: &Callee,
        (manners, counted): (&Manners, bool),
    ) -> Result<Opened, CallError> {
        let connector = trust::connector(&callee.authorities, &self.own_authorities, manners)?;
        let attempt = |door: Door| {
            let connector = &connector;
            async move {
                let (connection, place) = self.reach(&door, counted).await?;
                let connection = trust::secure(connector, &address.host, connection).await?;
                Ok::<_, CallError>(Opened { door, connection, place })
            }
        };
        let (mut tried, mut attempts) = (0, FuturesUnordered::new());
        let doors = &doors[..doors.len().min(MOST_TRIED)];
        let mut failure = unreachable("nobody is there");
        loop {
            if let Some(door) = doors.get(tried) {
                attempts.push(attempt(door.clone()));
                tried += 1;
            }
            tokio::select! {
                ended = attempts.next() => match ended {
                    Some(Ok(opened)) => return Ok(opened),
                    Some(Err(error)) => failure = error,
                    None => return Err(failure),
                },
                () = sleep(HEAD_START), if tried < doors.len() => {}
            }
        }
    }

    async fn reach(
        &self,
        door: &Door,
        counted: bool,
    ) -> Result<(Connection, Option<OwnedSemaphorePermit>), CallError> {
        match door {
            Door::Host { host, port } => {
                let stream = TcpStream::connect((host.as_str(), *port)).await;
                let stream = stream.map_err(|error| unreachable(format!("{host}: {error}")))?;
                stream.set_nodelay(true).map_err(unreachable)?;
                let (reader, writer) = stream.into_split();
                Ok((Connection { reader: Box::pin(reader), writer: Box::pin(writer) }, None))
            }
            Door::Pod { namespace, name, address, port } => {
                let streams = self.streams.get();
                let streams = streams.ok_or_else(|| unreachable("this server reaches no pods"))?;
                let pod = self.doors.pod(namespace, name, address)?;
                let node = str_at(&pod, &["spec", "nodeName"]).unwrap_or_default();
                let place = if counted { self.lines.enter(node).await } else { None };
                let _opening = self.openings.enter(node).await;
                let reached = streams.reach(&pod, *port).await;
                Ok((reached.map_err(unreachable)?, place))
            }
        }
    }
}

impl Callbacks for Https {
    fn post<'a>(
        &'a self,
        callee: &'a Callee,
        body: Bytes,
        patience: Patience,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        self.send(callee, Call::post(body), patience)
    }

    fn send<'a>(
        &'a self,
        callee: &'a Callee,
        call: Call,
        patience: Patience,
    ) -> BoxFuture<'a, Result<Bytes, CallError>> {
        Box::pin(async move {
            let answer = self.exchange(callee, &call, patience.answer_bytes);
            timeout(patience.time, answer).await.map_err(|_| CallError::TooSlow(patience.time))?
        })
    }

    fn connect<'a>(
        &'a self,
        callee: &'a Callee,
        manners: &'a Manners,
        time: Duration,
    ) -> BoxFuture<'a, Result<Connection, CallError>> {
        let found = Address::of(&callee.place)
            .and_then(|address| Ok((self.doors.of(&callee.place, &address)?, address)));
        let (doors, address) = match found {
            Ok(found) => found,
            Err(error) => return Box::pin(ready(Err(error))),
        };
        Box::pin(async move {
            let opened = timeout(time, self.open(&address, &doors, callee, (manners, false))).await;
            Ok(opened.map_err(|_| CallError::TooSlow(time))??.connection)
        })
    }
}

/// Begins HTTP on a connection. It ends when nobody can ask on it any more.
async fn speak(Opened { door, connection, place }: Opened) -> Result<Line, CallError> {
    let stream = TokioIo::new(tokio::io::join(connection.reader, connection.writer));
    let (sender, spoken) =
        hyper::client::conn::http1::handshake(stream).await.map_err(unreachable)?;
    Ok(Line::new(door, sender, tokio::spawn(spoken).abort_handle(), place))
}

async fn ask(
    line: &mut Line,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, CallError> {
    line.sender.ready().await.map_err(unreachable)?;
    line.sender.send_request(request).await.map_err(unreachable)
}

fn request(address: &Address, call: &Call) -> Result<Request<Full<Bytes>>, CallError> {
    let request = Request::builder().method(call.method.clone()).uri(&address.path);
    let request = request.header(HOST, &address.authority).body(Full::new(call.body.clone()));
    let mut request = request.map_err(unreachable)?;
    let (headers, json) = (request.headers_mut(), HeaderValue::from_static("application/json"));
    headers.insert(USER_AGENT, HeaderValue::from_static("podium"));
    if !call.body.is_empty() {
        headers.insert(CONTENT_TYPE, json.clone());
    }
    headers.insert(ACCEPT, json);
    headers.extend(call.headers.clone());
    Ok(request)
}
