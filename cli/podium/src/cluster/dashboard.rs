//! `podium page`: a link to the cluster's web page that signs in as who asks for it, for a while and only to look.
//!
//! The pass stands behind the `#`, which a browser sends to no server. What it is good for: `docs/page.md`.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use clap::Args;
use serde_json::{Value, json};

use crate::connect::ClusterArgs;
use crate::connect::api::escaped;
use crate::{output, progress};

use super::objects::text;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Lifetime of the link.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..=720))]
    minutes: u32,
    /// Also open the link in a browser. Other users of this computer can see it in the browser's command line.
    #[arg(long)]
    open: bool,
    #[command(flatten)]
    at: ClusterArgs,
}

pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let api = options.at.api(dir)?;
    let asked =
        api.send("POST", &format!("/page/pass?seconds={}", options.minutes * 60), &Value::Null);
    let given = asked.with_context(|| format!("no link to {}/page/", api.url()))?;
    let link = link(&api.url(), text(&given, "/pass"), api.namespace());
    let (user, ends) = (text(&given, "/user"), text(&given, "/ends"));
    output::tell(&json!({"link": link, "user": user, "ends": ends}), &link)?;
    if !output::is_structured() {
        let (user, minutes) = (output::harmless(user), options.minutes);
        progress::note(format!(
            "Whoever has this link sees the page as {user} for {minutes} min, and can change nothing."
        ));
    }
    if options.open {
        // It may be the browser itself, and stay.
        let mut opener = Command::new("xdg-open");
        opener.arg(&link).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        opener.spawn().context("start xdg-open; open the link yourself")?;
    }
    Ok(())
}

/// `home` is where somebody begins who may not look everywhere.
fn link(server: &str, pass: &str, home: &str) -> String {
    format!("{server}/page/#home={}&pass={}", escaped(home), escaped(pass))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_but_the_address_is_before_the_fragment() {
        let link = link("https://10.0.2.11:6443", "a.b-_.c", "shop&pass=x");
        assert_eq!(link, "https://10.0.2.11:6443/page/#home=shop%26pass%3Dx&pass=a.b-_.c");
    }
}
