//! `podium dashboard`: prints a temporary, read-only login link for the current user.
//!
//! The session token is in the URL fragment, which browsers do not send to servers.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::connect::ClusterArgs;
use crate::connect::api::{decode, escaped};
use crate::{duration, output, progress};

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Lifetime of the link, from 1m to 12h. Defaults to 1h.
    #[arg(
        long,
        alias = "minutes",
        value_name = "DURATION",
        default_value = "60",
        hide_default_value = true
    )]
    #[arg(value_parser = duration::parse_with_default_unit(duration::MINUTE, duration::MINUTE..=12 * duration::HOUR))]
    ttl: Duration,
    /// Also open the link in a browser. Other users of this computer can see it in the browser's command line.
    #[arg(long)]
    open: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Session {
    #[serde(rename = "pass")]
    token: String,
    user: String,
    #[serde(rename = "ends")]
    expiry: String,
}

/// Requests a dashboard session, and prints or opens its link.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.cluster.api(dir)?;
    let path = format!("/page/pass?seconds={}", options.ttl.as_secs());
    let session = api
        .send("POST", &path, &Value::Null)
        .with_context(|| format!("cannot create a login link for {}/page/", api.url()))?;
    let Session { token, user, expiry } = decode(&session)?;
    let link = build_link(&api.url(), &token, api.namespace());
    output::print_result(&json!({"link": link, "user": user, "ends": expiry}), &link)?;
    if !output::is_structured() {
        let user = output::sanitize(&user);
        let minutes = options.ttl.as_secs().div_ceil(duration::MINUTE);
        progress::note(format!(
            "Anyone with this link has read-only dashboard access as {user} for {minutes} min."
        ));
    }
    if options.open {
        // Do not wait: the opener may be the browser itself.
        let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
        let mut opener = Command::new(program);
        opener.arg(&link).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        opener
            .spawn()
            .with_context(|| format!("cannot start {program}; open the link manually"))?;
    }
    Ok(())
}

/// Builds the link. `namespace` is the initial namespace for users without cluster-wide access.
fn build_link(server: &str, token: &str, namespace: &str) -> String {
    format!("{server}/page/#home={}&pass={}", escaped(namespace), escaped(token))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_token_is_only_in_url_fragment() {
        let link = build_link("https://10.0.2.11:6443", "a.b-_.c", "shop&pass=x");
        assert_eq!(link, "https://10.0.2.11:6443/page/#home=shop%26pass%3Dx&pass=a.b-_.c");
    }
}
