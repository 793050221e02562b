//! `podium token`: what lets machines in.
//!
//! A token is made here and printed once; the cluster gets its public half, as a JoinToken.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use clap::{Args, Subcommand, ValueEnum};
use podium_client::exit::ExitReason;
use podium_init::config::{self, document::Document};
use podium_peer::JoinToken;
use podium_types::k8s::jiff::Timestamp;
use podium_types::kinds::podium::join_token::{self, FOUNDING, LABEL, VOTER, WORKER};
use podium_types::{object, time};
use serde::Serialize;
use serde_json::{Value, json};

use super::machine::read_config;
use super::objects::{MACHINES, text};
use crate::connect::api::escaped;
use crate::connect::{Api, ClusterArgs};
use crate::{output, rig, secret};

const TOKENS: &str = "/apis/podium.dev/v1/jointokens";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a join token and print it, alone or in a machine config.
    Create(CreateArgs),
    /// List join tokens with their status and use count.
    List(ClusterArgs),
    /// Revoke a join token. Joined machines stay. The token in the cluster's initial config is named `founding`.
    Revoke(TokenArgs),
    /// Reactivate a join token for anyone who has it, including on a removed disk.
    Renew(RenewArgs),
}

/// A token that there is.
#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// Token name, as shown by `podium token list`.
    token: String,
    #[command(flatten)]
    at: ClusterArgs,
}

/// A token that there is to be.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Token name. Generated if omitted.
    token: Option<String>,
    #[command(flatten)]
    terms: TokenLimits,
    /// Highest role that the machines can take. A voter stores all cluster state.
    #[arg(long, value_enum, default_value_t = TokenRole::Worker)]
    right: TokenRole,
    /// Print this machine config, such as `worker.yaml`, as a join-only config with the new token.
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    at: ClusterArgs,
}

/// A token that is to count again.
#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    token: TokenArgs,
    #[command(flatten)]
    terms: TokenLimits,
}

/// Whom a token admits from now on.
#[derive(Debug, Args)]
struct TokenLimits {
    /// Lifetime, such as 30m, 12h or 7d. 0s never expires.
    #[arg(long, default_value = "24h", value_parser = rig::duration)]
    ttl: Duration,
    /// Number of machines that can join. 0 is unlimited.
    #[arg(long, default_value_t = 1)]
    uses: u32,
    /// Require `podium machine approve` for each machine.
    #[arg(long)]
    approval: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum TokenRole {
    Worker,
    Voter,
}

/// A token, as it is listed.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row<'a> {
    name: &'a str,
    state: &'static str,
    right: &'a str,
    /// `None`: any number.
    uses_left: Option<i64>,
    expires: Option<&'a str>,
    approval: bool,
    revoked: Option<&'a str>,
    /// Of those that are there.
    machines: usize,
}

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Create(new) => create(&new.at.api(dir)?, new),
        Command::List(at) => {
            let api = at.api(dir)?;
            let (tokens, machines) = (api.items(TOKENS)?, api.items(MACHINES)?);
            let rows: Vec<_> =
                tokens.iter().map(|it| row(it, &machines, Timestamp::now())).collect();
            output::tell(&json!({"tokens": rows}), draw(&rows))
        }
        Command::Revoke(TokenArgs { token, at }) => {
            let word = json!({"spec": {"revoked": "an administrator has said so"}});
            at.api(dir)?
                .send("PATCH", &path(token), &word)
                .map_err(|error| unknown(token, error))?;
            output::tell(&json!({"name": token}), format!("{token} admits nobody any more"))
        }
        Command::Renew(RenewArgs { token, terms }) => {
            renew(&token.at.api(dir)?, &token.token, terms)
        }
    }
}

fn create(api: &Api, new: &CreateArgs) -> anyhow::Result<()> {
    let bytes = secret::random()?;
    let token = URL_SAFE_NO_PAD.encode(bytes);
    // First, so that no token is made that nobody gets.
    let config = new.config.as_deref().map(|file| config_with(&read_config(file)?, &token));
    let config = config.transpose()?;
    let mut spec = new.terms.spec(0, Timestamp::now())?;
    spec["publicKey"] = STANDARD.encode(JoinToken::new(&bytes).public()).into();
    spec["right"] = match new.right {
        TokenRole::Worker => WORKER.into(),
        TokenRole::Voter => VOTER.into(),
    };
    let metadata = match &new.token {
        Some(name) => json!({"name": name}),
        None => json!({"generateName": "join-"}),
    };
    let made = make(api, &metadata, spec)?;
    let name = object::name(&made);
    let words = config.clone().unwrap_or_else(|| {
        let terms = &new.terms;
        format!("# The token {name}, for {terms}. It is shown this once.\ncluster:\n  expect: 0\n  joinToken: {token}")
    });
    output::tell(&json!({"name": name, "token": token, "config": config}), words)
}

fn renew(api: &Api, name: &str, terms: &TokenLimits) -> anyhow::Result<()> {
    match api.read(&path(name)) {
        Ok(token) => {
            let mut spec = terms.spec(join_token::used(&token), Timestamp::now())?;
            spec["revoked"] = Value::Null;
            // With the version that was read: the uses are counted from there, and what revokes it meanwhile is not undone.
            let metadata = json!({"resourceVersion": object::resource_version(&token)});
            api.send("PATCH", &path(name), &json!({"metadata": metadata, "spec": spec}))?;
        }
        Err(error)
            if name == FOUNDING && matches!(ExitReason::of(&error), ExitReason::NotFound) =>
        {
            let mut spec = terms.spec(0, Timestamp::now())?;
            spec["right"] = VOTER.into();
            make(api, &json!({"name": name}), spec)?;
        }
        Err(error) => return Err(unknown(name, error)),
    }
    output::tell(&json!({"name": name}), format!("{name} admits {terms}"))
}

fn make(api: &Api, metadata: &Value, mut spec: Value) -> anyhow::Result<Value> {
    object::map_of(&mut spec).retain(|_, value| !value.is_null());
    let token = json!({"apiVersion": "podium.dev/v1", "kind": "JoinToken", "metadata": metadata, "spec": spec});
    api.send("POST", TOKENS, &token).context("make the token")
}

impl TokenLimits {
    /// Of a token that has admitted `used` machines; null where there is no bound.
    fn spec(&self, used: i64, now: Timestamp) -> anyhow::Result<Value> {
        let end = now.checked_add(self.ttl).context("--ttl is too long")?;
        let expires = (!self.ttl.is_zero()).then(|| time::print_time(end));
        let uses = (self.uses > 0).then(|| used + i64::from(self.uses));
        Ok(json!({"expires": expires, "uses": uses, "approval": self.approval}))
    }
}

impl std::fmt::Display for TokenLimits {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.uses {
            0 => write!(out, "any number of machines")?,
            1 => write!(out, "one machine")?,
            uses => write!(out, "{uses} machines")?,
        }
        if !self.ttl.is_zero() {
            write!(out, " within {} minutes", self.ttl.as_secs().div_ceil(60))?;
        }
        out.write_str(if self.approval { ", if approved" } else { "" })
    }
}

/// A config that joins by this token, and has nothing that is for voters alone.
fn config_with(yaml: &str, token: &str) -> anyhow::Result<String> {
    let mut document = Document::from_yaml(yaml)?;
    let cluster = &mut document.cluster;
    (cluster.expect, cluster.voter_token, cluster.manifests) = (Some(0), None, None);
    cluster.join_token = Some(token.to_owned());
    let yaml = document.to_yaml()?;
    ensure!(config::decode(&yaml).is_ok(), "the config cannot be written with a token");
    Ok(yaml)
}

fn path(name: &str) -> String {
    format!("{TOKENS}/{}", escaped(name))
}

fn unknown(name: &str, error: anyhow::Error) -> anyhow::Error {
    match ExitReason::of(&error) {
        ExitReason::NotFound => ExitReason::NotFound.because(format!(
            "there is no token {name}; `podium token list` shows those that there are"
        )),
        _ => error,
    }
}

fn row<'a>(token: &'a Value, machines: &[Value], now: Timestamp) -> Row<'a> {
    let name = object::name(token);
    Row {
        name,
        state: join_token::state(token, now),
        right: text(token, "/spec/right"),
        uses_left: join_token::uses_left(token),
        expires: token["spec"]["expires"].as_str(),
        approval: token["spec"]["approval"] == true,
        revoked: token["spec"]["revoked"].as_str(),
        machines: machines.iter().filter(|it| object::label(it, LABEL) == Some(name)).count(),
    }
}

fn draw(rows: &[Row<'_>]) -> String {
    let line = |[name, state, right, left, expires, machines, note]: [&str; 7]| {
        let line =
            format!("{name:14} {state:8} {right:7} {left:10} {expires:21} {machines:9} {note}");
        format!("{}\n", line.trim_end())
    };
    let mut out = line(["NAME", "STATE", "RIGHT", "USES LEFT", "EXPIRES", "MACHINES", ""]);
    for row in rows {
        let left = row.uses_left.map_or_else(|| "any".to_owned(), |left| left.to_string());
        let (expires, machines) = (row.expires.unwrap_or("never"), row.machines.to_string());
        let note = row.revoked.unwrap_or(if row.approval { "asks for approval" } else { "" });
        out += &line([row.name, row.state, row.right, &left, expires, &machines, note]);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewed_token_is_for_so_many_more_and_the_list_says_how_each_stands() {
        let terms = TokenLimits { ttl: Duration::from_secs(3600), uses: 2, approval: true };
        let spec = terms.spec(5, Timestamp::UNIX_EPOCH).expect("terms");
        let mut rack = json!({"metadata": {"name": "rack"}, "spec": spec, "status": {"used": 5}});
        rack["spec"]["right"] = WORKER.into();
        let first =
            json!({"metadata": {"name": FOUNDING}, "spec": {"right": VOTER, "revoked": "lost"}});
        let machines = [json!({"metadata": {"labels": {LABEL: "rack"}}}), json!({})];
        let rows = [&first, &rack].map(|token| row(token, &machines, Timestamp::UNIX_EPOCH));
        let expected = "\
NAME           STATE    RIGHT   USES LEFT  EXPIRES               MACHINES
founding       Revoked  Voter   any        never                 0         lost
rack           Open     Worker  2          1970-01-01T01:00:00Z  1         asks for approval
";
        assert_eq!(draw(&rows), expected);
    }
}
