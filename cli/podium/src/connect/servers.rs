//! API server address resolution and selection.
//!
//! Every machine serves the whole API. Attempts are staggered as in Happy Eyeballs (RFC 8305): the next starts when the previous one fails
//! or is slow, and the first success wins.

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
pub(super) fn urls(endpoints: &[String]) -> anyhow::Result<Vec<String>> {
    if endpoints.is_empty() {
        return Ok(Vec::new());
    }
    let url = |endpoint: &String| match (endpoint.parse::<IpAddr>(), split(endpoint)) {
        (Ok(ip), _) => format!("https://{}", SocketAddr::new(ip, PORT)),
        _ if endpoint.contains("://") => endpoint.clone(),
        (_, (_, None)) => format!("https://{endpoint}:{PORT}"),
        _ => format!("https://{endpoint}"),
    };
    let all = resolve(&endpoints.iter().map(url).collect::<Vec<_>>()).context("--endpoint")?;
    Ok(all.iter().map(|server| format!("https://{}", server.address)).collect())
}

/// Resolves the URLs. Fails only if none resolves.
pub(super) fn resolve(urls: &[String]) -> anyhow::Result<Vec<Server>> {
    let (mut all, mut failures) = (Vec::new(), Vec::new());
    for url in urls.iter().take(SERVERS_MAX) {
        match addresses(url) {
            Ok(servers) => all.extend(servers),
            Err(error) => failures.push(format!("{url}: {error:#}")),
        }
    }
    all.truncate(SERVERS_MAX);
    if all.is_empty() { Err(ExitReason::Unreachable.because(failures.join("; "))) } else { Ok(all) }
}

/// Returns the first server for which `attempt` succeeds, starting at `begin` and wrapping around. Other attempts finish in the background.
pub(super) fn first<T: Send + 'static>(
    servers: &[Server],
    begin: usize,
    attempt: impl Fn(&Server) -> anyhow::Result<T> + Send + Sync + 'static,
) -> anyhow::Result<(usize, T)> {
    let (attempt, (tell, told)) = (Arc::new(attempt), mpsc::channel());
    let mut failures = Vec::new();
    let mut hear = |(index, outcome): (usize, anyhow::Result<T>)| {
        let failed = |error: &anyhow::Error| {
            failures.push(format!("{}: {}", servers[index].address, words(error)));
        };
        outcome.inspect_err(failed).ok().map(|found| (index, found))
    };
    for index in (0..servers.len()).map(|step| (begin + step) % servers.len()) {
        let (attempt, tell, server) = (Arc::clone(&attempt), tell.clone(), servers[index].clone());
        std::thread::spawn(move || drop(tell.send((index, attempt(&server)))));
        if let Some(found) = told.recv_timeout(HEAD_START).ok().and_then(&mut hear) {
            return Ok(found);
        }
    }
    drop(tell);
    let found = told.iter().find_map(hear);
    found.ok_or_else(|| ExitReason::Unreachable.because(failures.join("; ")))
}

/// Formats an error, replacing the EAGAIN of a socket timeout (socket(7), `SO_RCVTIMEO`).
pub(super) fn words(error: &anyhow::Error) -> String {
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

fn addresses(url: &str) -> anyhow::Result<Vec<Server>> {
    let rest = url.strip_prefix("https://").context("the server URL must start with https://")?;
    let (host, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (name, port) = split(host);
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
fn split(host: &str) -> (&str, Option<&str>) {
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
        let message = words(&std::io::Error::other(cause).into());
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
            assert_eq!(urls(&[endpoint.to_owned()]).expect(endpoint), [url]);
        }
        assert!(urls(&["http://10.0.2.11".to_owned()]).is_err());
    }

    #[test]
    fn a_url_may_have_a_path_and_no_port() {
        let found = addresses("https://10.0.2.11/clusters/one/").expect("an address");
        assert_eq!((found[0].address.port(), found[0].prefix.as_str()), (443, "/clusters/one"));
    }

    #[test]
    fn hanging_and_failing_servers_are_skipped() {
        let (release, hang) = mpsc::channel::<()>();
        let hang = Mutex::new(hang);
        let found = first(&servers(3), 1, move |server| match server.address.port() {
            1 => Ok(hang.lock().expect("alone").recv()?),
            2 => anyhow::bail!("refused"),
            _ => Ok(()),
        });
        assert_eq!(found.expect("the third that was tried").0, 0);
        drop(release);
    }

    #[test]
    fn connection_error_lists_every_server() {
        let error = first::<()>(&servers(2), 0, |_| anyhow::bail!("refused")).expect_err("none");
        assert_eq!(ExitReason::of(&error), ExitReason::Unreachable);
        for words in ["10.0.0.1:0: refused", "10.0.0.1:1: refused"] {
            assert!(error.to_string().contains(words), "{error}");
        }
    }
}
