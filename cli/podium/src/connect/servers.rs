//! API server address resolution and selection.
//!
//! Every machine serves the whole API. Attempts are staggered as in Happy Eyeballs (RFC 8305): the next starts when the
//! previous one fails or is slow, and the first success wins.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context as _;
use podium_client::exit::ExitReason;
use podium_types::k8s::jiff::Timestamp;
use rustls::CertificateError;

/// The default API server port.
pub(crate) const PORT: u16 = podium_types::ports::API;
/// Delay before the next attempt. A healthy server usually responds by then, and slower attempts continue.
const HEAD_START: Duration = Duration::from_secs(1);
/// Server limit: enough for all voters with IPv4 and IPv6 addresses.
const SERVERS_MAX: usize = 16;

/// One resolved address of a server URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) address: SocketAddr,
    /// The TLS server name.
    pub(super) name: String,
    /// The URL's host and port.
    pub(super) host: String,
    /// The URL's path prefix.
    pub(super) prefix: String,
}

/// Returns a URL for each resolved `--endpoint` address, because machine certificates contain IP addresses.
pub(super) fn resolve_endpoints(endpoints: &[String]) -> anyhow::Result<Vec<String>> {
    if endpoints.is_empty() {
        return Ok(Vec::new());
    }
    let to_url = |endpoint: &String| match (endpoint.parse::<IpAddr>(), split_host_port(endpoint)) {
        (Ok(ip), _) => format!("https://{}", SocketAddr::new(ip, PORT)),
        _ if endpoint.contains("://") => endpoint.clone(),
        (_, (_, None)) => format!("https://{endpoint}:{PORT}"),
        _ => format!("https://{endpoint}"),
    };
    let servers =
        resolve(&endpoints.iter().map(to_url).collect::<Vec<_>>()).context("--endpoint")?;
    Ok(servers.iter().map(|server| format!("https://{}", server.address)).collect())
}

/// Resolves the URLs. Fails only if none resolves.
pub(super) fn resolve(urls: &[String]) -> anyhow::Result<Vec<Server>> {
    let mut resolved = Vec::new();
    let mut failures = Vec::new();
    for url in urls.iter().take(SERVERS_MAX) {
        match resolve_url(url) {
            Ok(servers) => resolved.extend(servers),
            Err(error) => failures.push(format!("{url}: {error:#}")),
        }
    }
    resolved.truncate(SERVERS_MAX);
    if resolved.is_empty() {
        Err(ExitReason::Unreachable.because(failures.join("; ")))
    } else {
        Ok(resolved)
    }
}

/// Returns the index and the result of the first server for which `attempt` succeeds. Attempts start at `first_index`
/// and wrap around. The others finish in the background.
pub(super) fn race<T: Send + 'static>(
    servers: &[Server],
    first_index: usize,
    attempt: impl Fn(&Server) -> anyhow::Result<T> + Send + Sync + 'static,
) -> anyhow::Result<(usize, T)> {
    let attempt = Arc::new(attempt);
    let (sender, outcomes) = mpsc::channel();
    let describe =
        |index: usize, error| format!("{}: {}", servers[index].address, describe_error(&error));
    let mut failures = Vec::new();
    for index in (0..servers.len()).map(|step| (first_index + step) % servers.len()) {
        let attempt = Arc::clone(&attempt);
        let sender = sender.clone();
        let server = servers[index].clone();
        std::thread::spawn(move || drop(sender.send((index, attempt(&server)))));
        match outcomes.recv_timeout(HEAD_START) {
            Ok((index, Ok(result))) => return Ok((index, result)),
            Ok((index, Err(error))) => failures.push(describe(index, error)),
            Err(_) => {}
        }
    }
    drop(sender);
    for (index, outcome) in outcomes {
        match outcome {
            Ok(result) => return Ok((index, result)),
            Err(error) => failures.push(describe(index, error)),
        }
    }
    Err(ExitReason::Unreachable.because(failures.join("; ")))
}

/// Formats an error, replacing the EAGAIN of a socket timeout (socket(7), `SO_RCVTIMEO`).
pub(super) fn describe_error(error: &anyhow::Error) -> String {
    match error.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::WouldBlock) => "timed out".to_owned(),
        _ => describe_clock_skew(error).unwrap_or_else(|| format!("{error:#}")),
    }
}

pub(super) fn is_certificate_refused(error: &anyhow::Error) -> bool {
    use rustls::AlertDescription::{
        BadCertificate, CertificateExpired, CertificateUnknown, DecryptError, UnknownCA,
    };
    matches!(
        find_tls_error(error),
        Some(rustls::Error::AlertReceived(
            BadCertificate | CertificateExpired | CertificateUnknown | DecryptError | UnknownCA
        ))
    )
}

fn find_tls_error(error: &anyhow::Error) -> Option<&rustls::Error> {
    error
        .chain()
        .find_map(|cause| cause.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref())
}

/// Explains a certificate that has expired or is not valid yet. Returns `None` for other errors.
fn describe_clock_skew(error: &anyhow::Error) -> Option<String> {
    let (relation, limit, now) = match find_tls_error(error)? {
        rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
            time,
            not_before,
        }) => ("from", not_before, time),
        rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { time, not_after }) => {
            ("until", not_after, time)
        }
        _ => return None,
    };
    let [limit, now] = [limit, now]
        .map(|time| Timestamp::from_second(time.as_secs().cast_signed()).unwrap_or(Timestamp::MAX));
    Some(format!(
        "its certificate is valid only {relation} {limit}, and it is {now} here: check both clocks, and the machine's time servers"
    ))
}

fn resolve_url(url: &str) -> anyhow::Result<Vec<Server>> {
    let rest = url.strip_prefix("https://").context("the server URL must start with https://")?;
    let (host, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (name, port) = split_host_port(host);
    let port: u16 = port.map_or(Ok(443), str::parse).context("invalid port")?;
    let server = |address| Server {
        address,
        name: name.to_owned(),
        host: host.to_owned(),
        prefix: prefix.trim_end_matches('/').to_owned(),
    };
    Ok((name, port).to_socket_addrs()?.map(server).collect())
}

/// Name and port of `name:port` and `[address]:port`.
fn split_host_port(host: &str) -> (&str, Option<&str>) {
    let parts = host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    let (name, port) = parts.map_or((host, None), |(name, port)| (name, Some(port)));
    (name.trim_matches(['[', ']']), port)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn servers(count: u8) -> Vec<Server> {
        let urls: Vec<_> = (0..count).map(|it| format!("https://10.0.0.1:{it}")).collect();
        resolve(&urls).expect("addresses")
    }

    #[test]
    fn certificate_from_the_future_is_reported_with_dates() {
        let [time, not_before] = [0, 86_400].map(|seconds| {
            rustls::pki_types::UnixTime::since_unix_epoch(Duration::from_secs(seconds))
        });
        let cause = rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
            time,
            not_before,
        });
        let message = describe_error(&std::io::Error::other(cause).into());
        assert!(message.contains("from 1970-01-02T00:00:00Z"), "{message}");
    }

    #[test]
    fn endpoint_defaults_to_api_port() {
        for (endpoint, url) in [
            ("10.0.2.11", "https://10.0.2.11:6443"),
            ("10.0.2.11:7000", "https://10.0.2.11:7000"),
            ("https://10.0.2.11:7000/", "https://10.0.2.11:7000"),
            ("fd00::1", "https://[fd00::1]:6443"),
            ("[fd00::1]", "https://[fd00::1]:6443"),
            ("[fd00::1]:7000", "https://[fd00::1]:7000"),
        ] {
            assert_eq!(resolve_endpoints(&[endpoint.to_owned()]).expect(endpoint), [url]);
        }
        assert!(resolve_endpoints(&["http://10.0.2.11".to_owned()]).is_err());
    }

    #[test]
    fn a_url_may_have_a_path_and_no_port() {
        let found = resolve_url("https://10.0.2.11/clusters/one/").expect("an address");
        assert_eq!((found[0].address.port(), found[0].prefix.as_str()), (443, "/clusters/one"));
    }

    #[test]
    fn hanging_and_failing_servers_are_skipped() {
        let (release, hang) = mpsc::channel::<()>();
        let hang = Mutex::new(hang);
        let found = race(&servers(3), 1, move |server| match server.address.port() {
            1 => Ok(hang.lock().expect("alone").recv()?),
            2 => anyhow::bail!("refused"),
            _ => Ok(()),
        });
        assert_eq!(found.expect("the third that was tried").0, 0);
        drop(release);
    }

    #[test]
    fn connection_error_lists_every_server() {
        let error = race::<()>(&servers(2), 0, |_| anyhow::bail!("refused")).expect_err("none");
        assert_eq!(ExitReason::of(&error), ExitReason::Unreachable);
        for words in ["10.0.0.1:0: refused", "10.0.0.1:1: refused"] {
            assert!(error.to_string().contains(words), "{error}");
        }
    }
}
