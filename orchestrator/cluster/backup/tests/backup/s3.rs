//! Mock S3 server for the bucket `backups`. It accepts only presigned requests (Signature Version 4).
//!
//! It is written from the specification and shares no code with the client. The end-to-end tests use it too.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

use ring::digest::{SHA256, digest};
use ring::hmac;

pub(crate) const ACCESS_KEY: &str = "AKIDEXAMPLE";
pub(crate) const SECRET: &str = "wJalrXUtnFEMI/K7MDENG+bPxRfiCYEXAMPLEKEY";
/// Page size, small enough that every listing is paginated.
const PAGE: usize = 7;
/// One in this many requests gets a retryable error.
const BUSY: u64 = 23;
/// The XML namespaces that listings use in turn: Amazon's, Google Cloud Storage's, and none.
const NAMESPACES: [&str; 3] = [
    r#" xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#,
    " xmlns='http://doc.s3.amazonaws.com/2006-03-01'",
    "",
];

#[derive(Default)]
struct BucketState {
    objects: BTreeMap<String, Vec<u8>>,
    requests: u64,
}

/// A fake S3 server, which runs until the process exits.
#[derive(Clone)]
pub(crate) struct Server {
    pub(crate) address: SocketAddr,
    stored: Arc<Mutex<BucketState>>,
}

impl Server {
    pub(crate) fn start() -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let server = Self { address: listener.local_addr()?, stored: Arc::default() };
        let own = server.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = own.clone();
                std::thread::spawn(move || server.serve(stream));
            }
        });
        Ok(server)
    }

    /// Reads or modifies the stored objects.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut BTreeMap<String, Vec<u8>>) -> T) -> T {
        work(&mut self.stored().objects)
    }

    fn stored(&self) -> MutexGuard<'_, BucketState> {
        self.stored.lock().expect("no panic")
    }

    fn serve(&self, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut stream = BufReader::new(stream);
        loop {
            let lines = stream.by_ref().lines().map_while(Result::ok);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            let header = |name: &str| {
                let mut fields = head.iter().filter_map(|line| line.split_once(": "));
                fields.find(|it| it.0.eq_ignore_ascii_case(name)).map_or("", |it| it.1)
            };
            let mut first = head.first().map_or("", String::as_str).split(' ');
            let (Some(method), Some(target)) = (first.next(), first.next()) else { return Ok(()) };
            let mut body = vec![0; header("content-length").parse().unwrap_or(0)];
            stream.read_exact(&mut body)?;
            let (status, body) =
                self.answer(method, target, [header("host"), header("content-md5")], body);
            let head = format!("HTTP/1.1 {status} -\r\nContent-Length: {}\r\n\r\n", body.len());
            stream.get_mut().write_all(&[head.as_bytes(), &body].concat())?;
        }
    }

    fn answer(
        &self,
        method: &str,
        target: &str,
        [host, md5]: [&str; 2],
        body: Vec<u8>,
    ) -> (u16, Vec<u8>) {
        let refuse = |status, code: &str| {
            (status, format!("<Error><Code>{code}</Code></Error>").into_bytes())
        };
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let query: BTreeMap<&str, &str> =
            query.split('&').filter_map(|it| it.split_once('=')).collect();
        if signature(method, path, &query, [host, md5]).as_deref()
            != Some(query.get("X-Amz-Signature").unwrap_or(&""))
        {
            return refuse(403, "SignatureDoesNotMatch");
        }
        let Some(key) = path.strip_prefix("/backups/") else { return refuse(404, "NoSuchBucket") };
        let mut stored = self.stored();
        stored.requests += 1;
        match method {
            "GET" | "PUT" if stored.requests.is_multiple_of(BUSY) => refuse(503, "SlowDown"),
            "GET" if key.is_empty() => (200, list(&stored, &query).into_bytes()),
            "GET" => stored
                .objects
                .get(key)
                .map_or_else(|| refuse(404, "NoSuchKey"), |it| (200, it.clone())),
            // As with Object Lock.
            "PUT" if md5.is_empty() => refuse(400, "InvalidRequest"),
            "PUT" => {
                stored.objects.insert(key.to_owned(), body);
                (200, Vec::new())
            }
            "DELETE" => {
                stored.objects.remove(key);
                (204, Vec::new())
            }
            _ => refuse(405, "MethodNotAllowed"),
        }
    }
}

fn list(BucketState { objects, requests }: &BucketState, query: &BTreeMap<&str, &str>) -> String {
    let value = |name: &str| query.get(name).unwrap_or(&"").replace("%2F", "/");
    let (prefix, after) = (value("prefix"), value("continuation-token"));
    let keys: Vec<&String> = objects
        .keys()
        .filter(|it| it.starts_with(&prefix) && **it > after)
        .take(PAGE + 1)
        .collect();
    let entry = |key: &&String| {
        format!(
            "<Contents><Key>{key}</Key><LastModified>2027-01-01T00:00:00.000Z</LastModified><ETag>e</ETag><Size>1</Size></Contents>"
        )
    };
    let entries: Vec<String> = keys.iter().take(PAGE).map(entry).collect();
    let namespace = NAMESPACES[*requests as usize % NAMESPACES.len()];
    let more = match keys.len() > PAGE {
        true => format!(
            "<IsTruncated>true</IsTruncated><NextContinuationToken>{}</NextContinuationToken>",
            keys[PAGE - 1]
        ),
        false => "<IsTruncated>false</IsTruncated>".to_owned(),
    };
    format!(
        r#"<?xml version="1.0" encoding="UTF-8"?><ListBucketResult{namespace}><Name>backups</Name>{more}{}</ListBucketResult>"#,
        entries.concat()
    )
}

fn signature(
    method: &str,
    path: &str,
    query: &BTreeMap<&str, &str>,
    [host, md5]: [&str; 2],
) -> Option<String> {
    let hex =
        |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    let time = query.get("X-Amz-Date")?;
    let scope = format!("{}/us-east-1/s3/aws4_request", time.get(..8)?);
    (query.get("X-Amz-Credential")?.replace("%2F", "/") == format!("{ACCESS_KEY}/{scope}"))
        .then_some(())?;
    let signed = query.iter().filter(|it| *it.0 != "X-Amz-Signature");
    let signed: Vec<String> = signed.map(|(name, value)| format!("{name}={value}")).collect();
    let headers = match md5 {
        "" => format!("host:{host}\n\nhost"),
        md5 => format!("content-md5:{md5}\nhost:{host}\n\ncontent-md5;host"),
    };
    let request = format!("{method}\n{path}\n{}\n{headers}\nUNSIGNED-PAYLOAD", signed.join("&"));
    let text = format!(
        "AWS4-HMAC-SHA256\n{time}\n{scope}\n{}",
        hex(digest(&SHA256, request.as_bytes()).as_ref())
    );
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    Some(hex(&scope.split('/').chain([&*text]).fold(format!("AWS4{SECRET}").into_bytes(), sign)))
}
