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
use podium_views::{JoinToken as StoredToken, JoinTokenSpec};
use serde::Serialize;
use serde_json::{Value, json};

use super::machine::read_config;
use super::objects::{Machine, WithJson, list_machines};
use crate::connect::api::{decode, escaped};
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
    cluster: ClusterArgs,
}

/// Options of `podium token create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Token name. Generated if omitted.
    token: Option<String>,
    #[command(flatten)]
    limits: TokenLimits,
    /// Highest role that the machines can take. A voter stores all cluster state.
    #[arg(long = "max-role", alias = "right", value_enum, default_value_t = TokenRole::Worker, value_name = "ROLE")]
    right: TokenRole,
    /// Print this machine config, such as `worker.yaml`, as a join-only config with the new token.
    #[arg(long)]
    config: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArgs,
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
    limits: TokenLimits,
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

/// The limits in a JoinToken's spec. `None` is unlimited.
struct LimitsSpec {
    expires: Option<String>,
    uses: Option<i64>,
    approval: bool,
}

/// A row of `podium token list`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row<'a> {
    name: &'a str,
    state: &'static str,
    right: String,
    /// Remaining uses; `None` is unlimited.
    uses_left: Option<i64>,
    expires: Option<String>,
    approval: bool,
    revoked: Option<String>,
    /// The number of current machines that joined with the token.
    machines: usize,
}

pub(crate) fn run(dir: &Path, command: &Command) -> anyhow::Result<()> {
    match command {
        Command::Create(arguments) => create(&arguments.cluster.api(dir)?, arguments),
        Command::List(cluster) => list(&cluster.api(dir)?),
        Command::Revoke(TokenArgs { token, cluster }) => revoke(&cluster.api(dir)?, token),
        Command::Renew(arguments) => run_renew(&arguments.token.cluster.api(dir)?, arguments),
    }
}

fn list(api: &Api) -> anyhow::Result<()> {
    let tokens = api.items_as(TOKENS)?;
    let machines = list_machines(api)?;
    let rows: Vec<_> =
        tokens.iter().map(|token| build_row(token, &machines, Timestamp::now())).collect();
    output::print_result(&json!({"tokens": rows}), format_rows(&rows))
}

fn revoke(api: &Api, name: &str) -> anyhow::Result<()> {
    let patch = json!({"spec": {"revoked": "revoked by an administrator"}});
    api.send("PATCH", &format_path(name), &patch)
        .map_err(|error| explain_not_found(name, error))?;
    output::print_result(&json!({"name": name}), format!("the token {name} is revoked"))
}

/// Runs `podium token renew`. The token keeps its need for approval unless `--no-approval` is given.
fn run_renew(
    api: &Api,
    RenewArgs { token, limits, no_approval }: &RenewArgs,
) -> anyhow::Result<()> {
    let name = &token.token;
    let previous = find(api, name)?.unwrap_or_default().view.spec;
    let limits =
        TokenLimits { approval: limits.approval || (previous.approval && !no_approval), ..*limits };
    renew(api, name, &limits)?;
    if let Some(reason) = previous.revoked {
        crate::progress::note(format!(
            "podium: warning: all copies of the token are valid again, although it was revoked: {reason}"
        ));
    }
    output::print_result(&json!({"name": name}), format!("{name} admits {limits}"))
}

/// Generates a token, stores its public key, and prints it, alone or in a machine config.
fn create(api: &Api, arguments: &CreateArgs) -> anyhow::Result<()> {
    let bytes = secret::random()?;
    let token = URL_SAFE_NO_PAD.encode(bytes);
    // Build the config first, so that a failure leaves no unused token.
    let config =
        arguments.config.as_deref().map(|file| build_join_config(&read_config(file)?, &token));
    let config = config.transpose()?;
    let limits = arguments.limits.spec(0, Timestamp::now())?;
    let right = match arguments.right {
        TokenRole::Worker => WORKER,
        TokenRole::Voter => VOTER,
    };
    let metadata = match &arguments.token {
        Some(name) => json!({"name": name}),
        None => json!({"generateName": "join-"}),
    };
    let name = create_object(api, &metadata, limits, right, Some(&JoinToken::new(&bytes)))?;
    let summary = config.clone().unwrap_or_else(|| {
        let limits = &arguments.limits;
        format!("# Token {name}, valid for {limits}. It is shown only once.\ncluster:\n  expect: 0\n  joinToken: {token}")
    });
    output::print_result(&json!({"name": name, "token": token, "config": config}), summary)
}

/// Gives a token new limits and lifts its revocation. The founding token is created if it is missing.
fn renew(api: &Api, name: &str, limits: &TokenLimits) -> anyhow::Result<()> {
    match api.read(&format_path(name)) {
        Ok(token) => {
            let LimitsSpec { expires, uses, approval } =
                limits.spec(join_token::used(&token), Timestamp::now())?;
            let spec =
                json!({"expires": expires, "uses": uses, "approval": approval, "revoked": null});
            // The resourceVersion keeps the use count accurate and avoids undoing a concurrent revocation.
            let metadata = json!({"resourceVersion": object::resource_version(&token)});
            api.send("PATCH", &format_path(name), &json!({"metadata": metadata, "spec": spec}))?;
        }
        Err(error)
            if name == FOUNDING && matches!(ExitReason::of(&error), ExitReason::NotFound) =>
        {
            let limits = limits.spec(0, Timestamp::now())?;
            create_object(api, &json!({"name": name}), limits, VOTER, None)?;
        }
        Err(error) => return Err(explain_not_found(name, error)),
    }
    Ok(())
}

/// Whether a reinstalled machine may use its token again: it has no revocation other than for that machine's own
/// removal.
pub(super) fn may_reopen(api: &Api, name: &str, machine: &str) -> anyhow::Result<bool> {
    let Some(token) = find(api, name)? else { return Ok(false) };
    if token.view.spec.revoked.is_some_and(|reason| reason != join_token::describe_removal(machine))
    {
        return Ok(false);
    }
    let patch = json!({"spec": {"revoked": null, "uses": 0}}).to_string();
    let response = api.request(
        "PATCH",
        &format!("{}?dryRun=All", format_path(name)),
        "application/merge-patch+json",
        patch.as_bytes(),
    )?;
    Ok(response.status != 422)
}

/// Creates a token for one reinstalled machine, in place of its `earlier` one. Returns its name and its secret.
pub(super) fn create_replacement(
    api: &Api,
    earlier: &str,
    may_vote: bool,
) -> anyhow::Result<(String, String)> {
    let approval = find(api, earlier)?.is_some_and(|token| token.spec.approval);
    let voters = list_machines(api)?.into_iter().filter(Machine::is_voter);
    let voter_keys: Vec<Vec<u8>> =
        voters.filter_map(|voter| STANDARD.decode(voter.spec.identity_key?).ok()).collect();
    let bytes = JoinToken::build_secret(secret::random()?, &voter_keys);
    let limits = TokenLimits { ttl: REINSTALL_TTL, uses: 1, approval }.spec(0, Timestamp::now())?;
    let right = if may_vote { VOTER } else { WORKER };
    let metadata = json!({"generateName": "join-"});
    let name = create_object(api, &metadata, limits, right, Some(&JoinToken::new(&bytes)))?;
    Ok((name, URL_SAFE_NO_PAD.encode(bytes)))
}

/// Lets a token admit one more machine within a day. It keeps its need for approval.
pub(super) fn renew_once(api: &Api, name: &str) -> anyhow::Result<()> {
    let token = find(api, name)?.unwrap_or_default();
    let spec = token.view.spec;
    let now = Timestamp::now();
    // Uses that an earlier call has added stay. Such a token expires within a day.
    let expires = spec.expires.and_then(|time| time.parse::<Timestamp>().ok());
    let is_recently_renewed =
        expires.is_some_and(|time| (now..=now + REINSTALL_TTL).contains(&time));
    let unused = match spec.uses {
        Some(uses) if is_recently_renewed => (uses - join_token::used(&token.json)).max(0),
        _ => 0,
    };
    let limits =
        TokenLimits { ttl: REINSTALL_TTL, uses: (unused + 1).try_into()?, approval: spec.approval };
    renew(api, name, &limits)
}

fn find(api: &Api, name: &str) -> anyhow::Result<Option<WithJson<StoredToken>>> {
    api.find_as(&format_path(name))
}

/// Creates a JoinToken and returns its name. The founding token needs no `key`.
fn create_object(
    api: &Api,
    metadata: &Value,
    LimitsSpec { expires, uses, approval }: LimitsSpec,
    right: &str,
    key: Option<&JoinToken>,
) -> anyhow::Result<String> {
    let public_key = key.map(|key| STANDARD.encode(key.public()));
    let mut spec = json!({
        "right": right, "publicKey": public_key, "expires": expires, "uses": uses, "approval": approval,
    });
    object::ensure_map(&mut spec).retain(|_, value| !value.is_null());
    let token = json!({"apiVersion": "podium.dev/v1", "kind": "JoinToken", "metadata": metadata, "spec": spec});
    let created = api.send("POST", TOKENS, &token).context("create the token")?;
    Ok(decode::<StoredToken>(&created)?.metadata.name)
}

impl TokenLimits {
    /// Computes the limits of a token that was already used `used` times.
    fn spec(&self, used: i64, now: Timestamp) -> anyhow::Result<LimitsSpec> {
        let end = now.checked_add(self.ttl).context("--ttl is too long")?;
        let expires = (!self.ttl.is_zero()).then(|| time::print_time(end));
        let uses = (self.uses > 0).then(|| used + i64::from(self.uses));
        Ok(LimitsSpec { expires, uses, approval: self.approval })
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
fn build_join_config(yaml: &str, token: &str) -> anyhow::Result<String> {
    let mut document = Document::from_yaml(yaml)?;
    let cluster = &mut document.cluster;
    cluster.expect = Some(0);
    cluster.voter_token = None;
    cluster.manifests = None;
    cluster.join_token = Some(token.to_owned());
    let yaml = document.to_yaml()?;
    ensure!(
        config::decode(&yaml).is_ok(),
        "the machine config is invalid after adding the join token"
    );
    Ok(yaml)
}

fn format_path(name: &str) -> String {
    format!("{TOKENS}/{}", escaped(name))
}

fn explain_not_found(name: &str, error: anyhow::Error) -> anyhow::Error {
    match ExitReason::of(&error) {
        ExitReason::NotFound => ExitReason::NotFound.because(format!(
            "there is no token {name}; `podium token list` shows the existing tokens"
        )),
        _ => error,
    }
}

/// Summarizes a join token for the list, with the number of machines that have joined with it.
fn build_row<'a>(
    token: &'a WithJson<StoredToken>,
    machines: &[Machine],
    now: Timestamp,
) -> Row<'a> {
    let name = token.metadata.name.as_str();
    let JoinTokenSpec { right, expires, approval, revoked, .. } = token.spec.clone();
    Row {
        name,
        state: join_token::state(&token.json, now),
        right,
        uses_left: join_token::uses_left(&token.json),
        expires,
        approval,
        revoked,
        machines: machines
            .iter()
            .filter(|machine| machine.metadata.label(LABEL) == Some(name))
            .count(),
    }
}

fn format_rows(rows: &[Row<'_>]) -> String {
    let line = |[name, state, right, left, expires, machines, note]: [&str; 7]| {
        let line =
            format!("{name:14} {state:8} {right:7} {left:10} {expires:21} {machines:9} {note}");
        format!("{}\n", line.trim_end())
    };
    let mut out = line(["NAME", "STATE", "RIGHT", "USES LEFT", "EXPIRES", "MACHINES", ""]);
    for row in rows {
        let left = row.uses_left.map_or_else(|| "any".to_owned(), |left| left.to_string());
        let expires = row.expires.as_deref().unwrap_or("never");
        let machines = row.machines.to_string();
        let note =
            row.revoked.as_deref().unwrap_or(if row.approval { "requires approval" } else { "" });
        out += &line([row.name, row.state, &row.right, &left, expires, &machines, note]);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_adds_uses_and_list_shows_token_state() {
        let limits = TokenLimits { ttl: Duration::from_secs(3600), uses: 2, approval: true };
        let LimitsSpec { expires, uses, approval } =
            limits.spec(5, Timestamp::UNIX_EPOCH).expect("terms");
        let spec = json!({"right": WORKER, "expires": expires, "uses": uses, "approval": approval});
        let rack = json!({"metadata": {"name": "rack"}, "spec": spec, "status": {"used": 5}});
        let first =
            json!({"metadata": {"name": FOUNDING}, "spec": {"right": VOTER, "revoked": "lost"}});
        let machines = [json!({"metadata": {"labels": {LABEL: "rack"}}}), json!({})]
            .map(|machine| decode(&machine).unwrap());
        let tokens = [first, rack].map(|token| decode(&token).unwrap());
        let rows =
            tokens.each_ref().map(|token| build_row(token, &machines, Timestamp::UNIX_EPOCH));
        let expected = "NAME           STATE    RIGHT   USES LEFT  EXPIRES               MACHINES
founding       Revoked  Voter   any        never                 0         lost
rack           Open     Worker  2          1970-01-01T01:00:00Z  1         requires approval
";
        assert_eq!(format_rows(&rows), expected);
    }
}
