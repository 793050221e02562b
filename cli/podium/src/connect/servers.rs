//! Where a cluster's API is served, and which of those places answers.
//!
//! Every machine serves all of the API, so any will do. They are tried as RFC 8305 tries addresses: the next begins when the one before
//! has failed or is slow, and the first to succeed is taken.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context as _;
use podium_client::exit::ExitReason;

/// Where machines serve the API.
pub(crate) const PORT: u16 = 6443;
/// A machine that lives has answered by then, nearly always; one that has not stays in the race.
const HEAD_START: Duration = Duration::from_secs(1);
/// More than a cluster has voters, with both kinds of address each.
const SERVERS_MAX: usize = 16;

/// One address of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Server {
    pub(super) address: SocketAddr,
    /// What its certificate must name.
    pub(super) name: String,
    /// Name and port as the URL has them.
    pub(super) host: String,
    /// What the URL has before the API's own paths.
    pub(super) prefix: String,
}

/// A URL for each address of each `--endpoint`: machines' certificates name their addresses.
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

/// All addresses of these URLs. One that has none is an error only if all are so.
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

/// The first server, from `begin` on and around, with which `attempt` succeeds. Attempts that lose run to their end unheard.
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

/// What the kernel calls a socket's deadline (socket(7), `SO_RCVTIMEO`) tells nobody anything.
pub(super) fn words(error: &anyhow::Error) -> String {
    match error.downcast_ref::<std::io::Error>().map(std::io::Error::kind) {
        Some(std::io::ErrorKind::WouldBlock) => "no answer in time".to_owned(),
        _ => format!("{error:#}"),
    }
}

fn addresses(url: &str) -> anyhow::Result<Vec<Server>> {
    let rest = url.strip_prefix("https://").context("a server's URL begins with https://")?;
    let (host, prefix) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (name, port) = split(host);
    let port: u16 = port.map_or(Ok(443), str::parse).context("its port")?;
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
    fn an_endpoint_has_the_usual_port_unless_it_says_another() {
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
    fn a_server_that_hangs_or_fails_is_passed() {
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
    fn if_none_answers_each_is_named() {
        let error = first::<()>(&servers(2), 0, |_| anyhow::bail!("refused")).expect_err("none");
        assert_eq!(ExitReason::of(&error), ExitReason::Unreachable);
        for words in ["10.0.0.1:0: refused", "10.0.0.1:1: refused"] {
            assert!(error.to_string().contains(words), "{error}");
        }
    }
}
