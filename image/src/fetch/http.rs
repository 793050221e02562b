//! Blocking HTTP download with a size limit, timeouts and retries.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use podium_tls::{Proxy, TrustStore, Url};
use reqwest::StatusCode;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest wait for the next bytes. A caching proxy may fetch a whole file before it responds.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Delays before the retries of a transient failure.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(100), Duration::from_secs(1), Duration::from_secs(4)];

/// Returns the response body, which may have at most `limit` bytes.
pub(super) fn get(url: &str, proxy: &Proxy, limit: u64) -> Result<Vec<u8>> {
    // The calling thread may already have a runtime.
    let joined =
        std::thread::scope(|scope| scope.spawn(|| get_with_retries(url, proxy, limit)).join());
    let result = joined.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    result.map_err(|error| {
        let intercept = Url::parse(url).ok().and_then(|url| proxy.intercept(&url));
        let proxy_note =
            intercept.map(|intercept| format!(" (through the proxy {})", intercept.uri()));
        anyhow!("{}{}", describe(&error), proxy_note.unwrap_or_default())
    })
}

/// Runs on its own async runtime.
fn get_with_retries(url: &str, proxy: &Proxy, limit: u64) -> Result<Vec<u8>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let client = podium_tls::http_client(TrustStore::system(), proxy)
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(READ_TIMEOUT)
        .build()?;
    let mut delays = RETRY_DELAYS.into_iter();
    let result = loop {
        match (runtime.block_on(request(&client, url, limit)), delays.next()) {
            (Err(error), Some(delay)) if is_transient(&error) => std::thread::sleep(delay),
            (result, _) => break result,
        }
    };
    // Does not wait for a DNS lookup that has timed out.
    runtime.shutdown_background();
    result
}

async fn request(client: &reqwest::Client, url: &str, limit: u64) -> Result<Vec<u8>> {
    // Some mirrors decode `+` as a space.
    let mut url = Url::parse(url)?;
    url.set_path(&url.path().replace('+', "%2b").replace('~', "%7e"));
    let mut response = client.get(url).send().await?.error_for_status()?;
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await? {
        body.extend_from_slice(&chunk);
        ensure!(body.len() as u64 <= limit, "the file is larger than the expected {limit} bytes");
    }
    Ok(body)
}

/// An unreachable server is not retried, so that a build without a network fails fast.
fn is_transient(error: &anyhow::Error) -> bool {
    error.downcast_ref::<reqwest::Error>().is_some_and(|error| match error.status() {
        Some(status) => status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS,
        None => !(error.is_connect() || error.is_timeout() || error.is_redirect()),
    })
}

/// Returns the cause without reqwest's outer messages, which repeat the URL.
fn describe(error: &anyhow::Error) -> String {
    let Some(http) = error.downcast_ref::<reqwest::Error>() else { return error.to_string() };
    match http.status() {
        Some(status) => format!("HTTP {status}"),
        None if http.is_connect() => format!("cannot connect: {}", error.root_cause()),
        None => error.root_cause().to_string(),
    }
}

/// Removes the credentials from a URL.
pub(super) fn redact(url: &str) -> String {
    let Ok(mut parsed) = Url::parse(url) else { return url.to_owned() };
    let _ = (parsed.set_username(""), parsed.set_password(None));
    parsed.into()
}
