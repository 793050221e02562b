//! `podium token`: manages join tokens.
//!
//! A token is generated locally and printed once. The cluster stores only its public key, in a JoinToken.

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
use crate::{duration, output, secret};

const TOKENS: &str = "/apis/podium.dev/v1/jointokens";
const REINSTALL_TTL: Duration = Duration::from_hours(24);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a join token and print it, alone or in a machine config.
    Create(CreateArgs),
    /// List join tokens with their status and use count.
    List(ClusterArgs),
    /// Revoke a join token. Joined machines stay. The token in the cluster's initial config is named `founding`.
    Revoke(TokenArgs),
    /// Reactivate a join token for anyone who has it, including on a removed disk. One on an expelled machine stays revoked.
    Renew(RenewArgs),
}

/// Options that select an existing token.
#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// Token name, as shown by `podium token list`.
    token: String,
    #[command(flatten)]
    at: ClusterArgs,
}

/// Options of `podium token create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Token name. Generated if omitted.
    token: Option<String>,
    #[command(flatten)]
    terms: TokenLimits,
    /// Highest role that the machines can take. A voter stores all cluster state.
    #[arg(long = "max-role", alias = "right", value_enum, default_value_t = TokenRole::Worker, value_name = "ROLE")]
    right: TokenRole,
    /// Print this machine config, such as `worker.yaml`, as a join-only config with the new token.
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    at: ClusterArgs,
}

/// Options of `podium token renew`.
#[derive(Debug, Args)]
pub(crate) struct RenewArgs {
    #[command(flatten)]
    token: TokenArgs,
    /// Stop requiring approval, which the token otherwise keeps.
    #[arg(long, conflicts_with = "approval")]
    no_approval: bool,
    #[command(flatten)]
    terms: TokenLimits,
}

/// A token's lifetime, use limit and approval requirement.
#[derive(Debug, Clone, Copy, Args)]
struct TokenLimits {
    /// Lifetime, such as 30m, 12h or 7d. 0s never expires.
    #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = duration::parse)]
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

/// A row of `podium token list`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row<'a> {
    name: &'a str,
    state: &'static str,
    right: &'a str,
    /// Remaining uses; `None` is unlimited.
    uses_left: Option<i64>,
    expires: Option<&'a str>,
    approval: bool,
    revoked: Option<&'a str>,
    /// The number of current machines that joined with the token.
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
            output::print_result(&json!({"tokens": rows}), draw(&rows))
        }
        Command::Revoke(TokenArgs { token, at }) => {
            let word = json!({"spec": {"revoked": "revoked by an administrator"}});
            at.api(dir)?
                .send("PATCH", &path(token), &word)
                .map_err(|error| unknown(token, error))?;
            output::print_result(&json!({"name": token}), format!("the token {token} is revoked"))
        }
        Command::Renew(RenewArgs { token, terms, no_approval }) => {
            let name = &token.token;
            let api = token.at.api(dir)?;
            let before = api.find(&path(name))?.unwrap_or_default();
            let terms = TokenLimits {
                approval: terms.approval || (before["spec"]["approval"] == true && !no_approval),
                ..*terms
            };
            renew(&api, name, &terms)?;
            if let Some(reason) = before["spec"]["revoked"].as_str() {
                crate::progress::note(format!(
                    "podium: warning: all copies of the token are valid again, although it was revoked: {reason}"
                ));
            }
            output::print_result(&json!({"name": name}), format!("{name} admits {terms}"))
        }
    }
}

fn create(api: &Api, new: &CreateArgs) -> anyhow::Result<()> {
    let bytes = secret::random()?;
    let token = URL_SAFE_NO_PAD.encode(bytes);
    // Build the config first, so that a failure leaves no unused token.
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
        format!("# Token {name}, valid for {terms}. It is shown only once.\ncluster:\n  expect: 0\n  joinToken: {token}")
    });
    output::print_result(&json!({"name": name, "token": token, "config": config}), words)
}

fn renew(api: &Api, name: &str, terms: &TokenLimits) -> anyhow::Result<()> {
    match api.read(&path(name)) {
        Ok(token) => {
            let mut spec = terms.spec(join_token::used(&token), Timestamp::now())?;
            spec["revoked"] = Value::Null;
            // The resourceVersion keeps the use count accurate and avoids undoing a concurrent revocation.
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
    Ok(())
}

/// Whether a reinstalled machine may use its token again: it has no revocation other than for that machine's own removal.
pub(super) fn may_reopen(api: &Api, name: &str, machine: &str) -> anyhow::Result<bool> {
    let Some(token) = api.find(&path(name))? else { return Ok(false) };
    if token["spec"]["revoked"]
        .as_str()
        .is_some_and(|reason| reason != join_token::describe_removal(machine))
    {
        return Ok(false);
    }
    let patch = json!({"spec": {"revoked": null, "uses": 0}}).to_string();
    let response = api.request(
        "PATCH",
        &format!("{}?dryRun=All", path(name)),
        "application/merge-patch+json",
        patch.as_bytes(),
    )?;
    Ok(response.status != 422)
}

/// Creates and prints a token for one reinstalled machine, in place of a revoked one.
pub(super) fn create_replacement(
    api: &Api,
    revoked: &str,
    machine: &str,
    may_vote: bool,
) -> anyhow::Result<()> {
    let approval = api.find(&path(revoked))?.is_some_and(|token| token["spec"]["approval"] == true);
    let bytes = secret::random()?;
    let mut spec =
        TokenLimits { ttl: REINSTALL_TTL, uses: 1, approval }.spec(0, Timestamp::now())?;
    spec["publicKey"] = STANDARD.encode(JoinToken::new(&bytes).public()).into();
    spec["right"] = json!(if may_vote { VOTER } else { WORKER });
    let created = make(api, &json!({"generateName": "join-"}), spec)?;
    let token = URL_SAFE_NO_PAD.encode(bytes);
    output::print_result(
        &json!({"machine": machine, "token": object::name(&created), "joinToken": token}),
        format!("cluster:\n  expect: 0\n  joinToken: {token}"),
    )
}

/// Lets a token admit one more machine within a day. It keeps its need for approval.
pub(super) fn renew_once(api: &Api, name: &str) -> anyhow::Result<()> {
    let token = api.find(&path(name))?.unwrap_or_default();
    let (spec, now) = (&token["spec"], Timestamp::now());
    // Uses that an earlier call has added stay.
    let expires = spec["expires"].as_str().and_then(|time| time.parse::<Timestamp>().ok());
    let is_recent = expires.is_some_and(|time| (now..=now + REINSTALL_TTL).contains(&time));
    let unused = spec["uses"]
        .as_i64()
        .filter(|_| is_recent)
        .map_or(0, |uses| (uses - join_token::used(&token)).max(0));
    renew(
        api,
        name,
        &TokenLimits {
            ttl: REINSTALL_TTL,
            uses: (unused + 1).try_into()?,
            approval: spec["approval"] == true,
        },
    )
}

fn make(api: &Api, metadata: &Value, mut spec: Value) -> anyhow::Result<Value> {
    object::map_of(&mut spec).retain(|_, value| !value.is_null());
    let token = json!({"apiVersion": "podium.dev/v1", "kind": "JoinToken", "metadata": metadata, "spec": spec});
    api.send("POST", TOKENS, &token).context("create the token")
}

impl TokenLimits {
    /// Builds the spec of a token that was already used `used` times. Unlimited fields are null.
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

/// Builds a join-only config with this token and without voter-only settings.
fn config_with(yaml: &str, token: &str) -> anyhow::Result<String> {
    let mut document = Document::from_yaml(yaml)?;
    let cluster = &mut document.cluster;
    (cluster.expect, cluster.voter_token, cluster.manifests) = (Some(0), None, None);
    cluster.join_token = Some(token.to_owned());
    let yaml = document.to_yaml()?;
    ensure!(
        config::decode(&yaml).is_ok(),
        "the machine config is invalid after adding the join token"
    );
    Ok(yaml)
}

fn path(name: &str) -> String {
    format!("{TOKENS}/{}", escaped(name))
}

fn unknown(name: &str, error: anyhow::Error) -> anyhow::Error {
    match ExitReason::of(&error) {
        ExitReason::NotFound => ExitReason::NotFound.because(format!(
            "there is no token {name}; `podium token list` shows the existing tokens"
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
        let note = row.revoked.unwrap_or(if row.approval { "requires approval" } else { "" });
        out += &line([row.name, row.state, row.right, &left, expires, &machines, note]);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_adds_uses_and_list_shows_token_state() {
        let terms = TokenLimits { ttl: Duration::from_secs(3600), uses: 2, approval: true };
        let spec = terms.spec(5, Timestamp::UNIX_EPOCH).expect("terms");
        let mut rack = json!({"metadata": {"name": "rack"}, "spec": spec, "status": {"used": 5}});
        rack["spec"]["right"] = WORKER.into();
        let first =
            json!({"metadata": {"name": FOUNDING}, "spec": {"right": VOTER, "revoked": "lost"}});
        let machines = [json!({"metadata": {"labels": {LABEL: "rack"}}}), json!({})];
        let rows = [&first, &rack].map(|token| row(token, &machines, Timestamp::UNIX_EPOCH));
        let expected = "NAME           STATE    RIGHT   USES LEFT  EXPIRES               MACHINES
founding       Revoked  Voter   any        never                 0         lost
rack           Open     Worker  2          1970-01-01T01:00:00Z  1         requires approval
";
        assert_eq!(draw(&rows), expected);
    }
}
