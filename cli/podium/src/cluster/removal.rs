//! `podium machine replace`: takes a dead machine out of the cluster.

use std::path::Path;

use anyhow::{Context as _, ensure};
use clap::Args;
use podium_remedy::remedy;
use podium_types::kinds::podium::join_token::{FOUNDING, LABEL};
use podium_types::kinds::podium::machine::REINSTALL;
use serde_json::{Value, json};

use super::expulsion::{self, Cause};
use super::machine::MachineArgs;
use super::machine::impact::list_losses;
use super::objects::{Machine, NODES, Node};
use super::token;
use super::voters::{VoterAction, read_quorum, set_voting};
use crate::confirm::Confirmation;
use crate::{output, progress};

#[derive(Debug, Args)]
pub(crate) struct ReplaceArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// Destructive: remove the dead machine, and let a new installation with its name and config join.
    #[arg(long)]
    reinstall: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Replaces a voter. With `--reinstall`, removes a dead machine and provides a join token for its new installation.
pub(super) fn replace(dir: &Path, arguments: &ReplaceArgs) -> anyhow::Result<()> {
    let ReplaceArgs { machine, reinstall, confirmation } = arguments;
    if !reinstall {
        return set_voting(dir, machine, VoterAction::Replace);
    }
    let api = machine.cluster.api(dir)?;
    let name = &machine.machine;
    let quorum = read_quorum(&api)?;
    // A voter whose Machine was already deleted is still a member of Raft.
    let is_missing_voter = quorum.as_ref().is_some_and(|quorum| quorum.missing.contains(name));
    let old: Machine = if is_missing_voter {
        api.find_as(&machine.path())?.unwrap_or_default()
    } else {
        machine.read(&api)?
    };
    ensure!(
        quorum.as_ref().is_none_or(|quorum| quorum.leader.is_some()),
        "the cluster has no leader; `podium why` shows what to do first"
    );
    let node_path = format!("{NODES}/{name}");
    let is_running = api.find_as::<Node>(&node_path)?.is_some_and(|node| node.is_ready())
        || quorum.is_some_and(|quorum| quorum.here.contains(name));
    ensure!(
        !is_running,
        "{name} is running: power it off first, and repeat this once `kubectl get nodes` shows it as NotReady"
    );
    ensure!(
        !old.is_expelled() || old.metadata.annotation(REINSTALL).is_some(),
        remedy!(
            "{name} was expelled, so its token must stay revoked: run `kubectl delete node/{name} machine/{name}`, and install \
             it with a token from `podium token create`",
            name
        )
    );
    let token = old.metadata.label(LABEL).unwrap_or(FOUNDING);
    let may_reopen = token::may_reopen(&api, token, name)?;
    let mut losses = vec![format!("the old {name} can never rejoin")];
    if may_reopen {
        losses.push(format!("the join token {token}, which is on its old disk, is valid for one more machine for a day"));
    }
    losses.extend(list_losses(&api, name));
    confirmation.warn(&losses)?;
    // A deleted voter would stay a member, and recreate its Machine when it returns.
    if is_missing_voter {
        expulsion::remove(&api, machine, Cause::Reinstall)?;
    }
    for path in [node_path, machine.path()] {
        if api.find(&path)?.is_some() {
            api.send("DELETE", &path, &Value::Null)?;
        }
    }
    let was_eligible = matches!(
        old.spec.voting.as_deref(),
        Some("Preferred" | "Allowed" | "Reserve" | "Expelled")
    );
    let may_vote = is_missing_voter || was_eligible || old.is_voter();
    if !may_reopen {
        progress::note(format!(
            "{name} is removed. The join token {token} stays revoked, so add this to its config, and install it on a blank disk:"
        ));
        let (new_name, secret) = token::create_replacement(&api, token, may_vote)?;
        let result = json!({"machine": name, "token": new_name, "joinToken": secret});
        return output::print_result(&result, format_join_settings(&secret));
    }
    let advise_token =
        || format!("{name} is removed, but it needs a token from `podium token create`");
    token::renew_once(&api, token).with_context(advise_token)?;
    // Only a voter that has the same `voterToken` can admit the original config as a voter, and none may be left.
    if token == FOUNDING && may_vote {
        let replacement = token::create_replacement(&api, token, may_vote);
        let (new_name, secret) = replacement.with_context(advise_token)?;
        progress::note(format!(
            "{name} is removed. If it is already running on a blank disk, it may join by itself; the new join token {new_name} is then not needed."
        ));
        progress::note(
            "Otherwise, set this in its original config, and install it on a blank disk, at an address that `cluster.firewall.joinFrom` covers:",
        );
        let result = json!({"machine": name, "token": token, "joinToken": secret});
        return output::print_result(&result, format_join_settings(&secret));
    }
    let text = format!(
        "{name} is removed. Install it on a blank disk with its original config and `cluster.expect: 0`, at an address that `cluster.firewall.joinFrom` covers; `podium cluster voters` shows the progress."
    );
    output::print_result(&json!({"machine": name, "token": token}), text)
}

fn format_join_settings(join_token: &str) -> String {
    format!("cluster:\n  expect: 0\n  joinToken: {join_token}")
}
