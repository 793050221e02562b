//! `podium machine expel --rotate-keys`: expels a machine, and replaces the credentials that it had.
//!
//! The progress is kept on this computer, because the thief could forge it in the cluster. Without it, every step is
//! repeated.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use podium_backup::wire::{BACK_UP_LATER, BACK_UP_NOW};
use podium_remedy::remedy;
use podium_types::kinds::podium::backup_plan::BackupPlan;
use podium_types::kinds::podium::join_token::LABEL;
use podium_types::kinds::podium::machine::WAS_ELIGIBLE;
use podium_types::object;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::files::CredentialFiles;
use super::key_status::KeyStatus;
use super::propagation::{self, Scope};
use super::{admin, config_tokens, read_keys, renew, retry, send_command};
use crate::cluster::backup;
use crate::cluster::expulsion::{self, Options};
use crate::cluster::objects::Machine;
use crate::connect::Api;
use crate::connect::api::escaped;
use crate::{output, progress, secret};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Step {
    /// First, because each backup has the other keys.
    BackupKey,
    /// The CA, the token signing key and the admin key. Each gives access that can replace the others, so they are
    /// repeated together.
    ApiKeys,
    /// An administrator can read them.
    ConfigTokens,
    /// Starts the first backup without stolen keys.
    Backup,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Progress {
    /// The UID of the Machine, which a restored copy of the cluster does not share.
    machine_uid: String,
    /// The ID of the CA at the start.
    stolen_root: String,
    remaining: Vec<Step>,
    /// The number of expulsions when the first new key was used. A machine that is expelled later may have these keys.
    expulsions: Option<u64>,
    /// False only for a machine that was never eligible to vote.
    had_store: bool,
    backup_key: Option<PathBuf>,
    token: String,
    voter_token: String,
    /// What only the user can do.
    tasks: Vec<String>,
}

impl Progress {
    /// Whether the completed steps hold in this cluster, which may have been restored or rolled back.
    fn applies_to(&self, machine: &Machine, keys: &KeyStatus) -> bool {
        let has_replaced_root = self.had_store && !self.remaining.contains(&Step::ApiKeys);
        let trusts_stolen_root = keys.authority.keys.iter().any(|key| key.id == self.stolen_root);
        machine.is_expelled()
            && machine.metadata.uid == self.machine_uid
            && !(has_replaced_root && trusts_stolen_root)
    }
}

/// Expels the machine and performs the remaining steps. The progress is saved after each, so that a second run resumes.
pub(in crate::cluster) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let name = &options.machine.machine;
    let (files, api) = CredentialFiles::lock(dir, &options.machine.cluster)?;
    let machine = expulsion::read_machine(&api, &options.machine)?;
    let identity_key = machine.spec.identity_key.as_deref().unwrap_or_default();
    let path = locate_progress(dir, name, identity_key);
    let mut state = if let Some(saved) = load(&path)?
        && saved.applies_to(&machine, &read_keys(&api)?)
    {
        if saved.remaining.is_empty() {
            progress::note("An earlier run has completed all steps, so no key is changed.");
        }
        saved
    } else {
        let state = plan(&api, options, &machine, may_have_voted(&machine))?;
        let mut losses =
            vec!["`node` restarts on each machine in turn; pods keep running".to_owned()];
        if state.had_store {
            losses.push(
                "all other kubeconfigs, and all ServiceAccount tokens, stop working".to_owned(),
            );
        }
        expulsion::confirm(&api, options, &machine, losses)?;
        state
    };
    save(&path, &state)?;
    progress::note("If this command is interrupted, run it again.");
    let mut api = expulsion::expel(&api, &options.machine, &machine)?;
    progress::note(format!("{name} is expelled"));
    // The expulsion creates the Machine again if it was deleted.
    let machine = retry(|| options.machine.read(&api))?;
    state.machine_uid.clone_from(&machine.metadata.uid);
    while !state.remaining.is_empty() {
        let expulsions = read_keys(&api)?.expulsions;
        if state.expulsions.is_some() && state.expulsions != expulsions {
            progress::note(
                "another machine was expelled meanwhile, so all steps are repeated with new keys",
            );
            state = plan(&api, options, &machine, state.had_store)?;
        }
        state.expulsions = expulsions;
        save(&path, &state)?;
        let step = state.remaining[0];
        api = perform(step, api, &files, &mut state).with_context(|| {
            format!(
                "{name} is expelled, but some of its keys are still valid: run this command again"
            )
        })?;
        state.remaining.remove(0);
        save(&path, &state)?;
    }
    let tasks: String = state.tasks.iter().map(|task| format!("\n- {task}")).collect();
    propagation::confirm(&api, if state.had_store { Scope::VotersAndPods } else { Scope::Voters })
        .inspect_err(|_| progress::note(format!("You must do the rest:{tasks}")))?;
    output::print_result(
        &json!({"machine": name, "voting": "Expelled", "backupKey": state.backup_key, "tasks": state.tasks}),
        format!(
            "{name} is expelled, and the cluster's keys on it are replaced. You must do the rest:{tasks}"
        ),
    )
}

fn may_have_voted(machine: &Machine) -> bool {
    let is_founder = machine.metadata.label(LABEL).is_none();
    is_founder
        || machine.is_voter()
        || machine.spec.voting.is_some()
        || machine.metadata.annotation(WAS_ELIGIBLE).is_some()
}

/// Checks the preconditions, and chooses the steps, the new secrets and the user's tasks. A machine that had the store
/// had all keys.
fn plan(
    api: &Api,
    options: &Options,
    machine: &Machine,
    had_store: bool,
) -> anyhow::Result<Progress> {
    let name = machine.name();
    let keys = read_keys(api)?;
    ensure!(
        keys.unreached.is_some(),
        "--rotate-keys needs Podium 0.4.0 on the voters; rotate each key that `podium key list` shows instead"
    );
    ensure!(
        !had_store || keys.by_administrator_key,
        "nothing was changed: --rotate-keys needs the admin key; `podium key rotate admin --out FILE` creates one"
    );
    let mut tasks = if had_store { list_voter_tasks(api)? } else { list_worker_tasks(api, name)? };
    let mut backup_key = None;
    if had_store && backup::read_key_fingerprint(api)?.is_some() {
        let file = options.new_backup_key.clone().unwrap_or_else(|| choose_key_file(name));
        let file = std::path::absolute(file)?;
        ensure!(!file.exists(), "--new-backup-key: {} exists; name a new file", file.display());
        tempfile::tempfile_in(file.with_file_name(""))
            .with_context(|| format!("--new-backup-key: cannot create {}", file.display()))?;
        tasks.push(format!(
            "Store the new backup key {} outside the cluster, and check that a backup follows. Older backups stay readable with the old key, also for \
             the thief: keep that key as long as you keep them. Restoring one brings back the stolen CA.", file.display()));
        backup_key = Some(file);
    }
    tasks.push(format!("Replace registry and proxy passwords in the config of {name}, and any secret in its volumes and logs."));
    tasks.push("Save the credentials again. Other copies of them, of machine configs and of install media are outdated.".to_owned());
    tasks.push(remedy!(
        "Run `kubectl delete node/{name} machine/{name}`. New machines need `podium token create`.",
        name
    ).to_string());
    Ok(Progress {
        machine_uid: machine.metadata.uid.clone(),
        stolen_root: keys.authority.keys.first().map(|key| key.id.clone()).unwrap_or_default(),
        remaining: if had_store {
            vec![Step::BackupKey, Step::ApiKeys, Step::ConfigTokens, Step::Backup]
        } else {
            vec![Step::ConfigTokens]
        },
        had_store,
        expulsions: None,
        backup_key,
        token: URL_SAFE_NO_PAD.encode(secret::random()?),
        voter_token: URL_SAFE_NO_PAD.encode(secret::random()?),
        tasks,
    })
}

fn choose_key_file(machine: &str) -> PathBuf {
    let mut file = PathBuf::from(format!("backup-after-{machine}.key"));
    let mut number = 1;
    while file.exists() {
        number += 1;
        file = format!("backup-after-{machine}-{number}.key").into();
    }
    file
}

/// Lists what the user must do after the loss of a voter.
fn list_voter_tasks(api: &Api) -> anyhow::Result<Vec<String>> {
    let mut tasks = Vec::new();
    for plan in api.items_as::<BackupPlan>("/apis/podium.dev/v1/backupplans")? {
        if let Some(secret) = plan.spec.s3.map(|bucket| bucket.secret_name) {
            tasks.push(format!("Replace the bucket credentials in the Secret kube-system/{secret} now: they can delete all backups."));
        }
    }
    tasks.push("Replace the passwords and keys in all Secrets (`kubectl get secrets -A`), including those in the trash.".to_owned());
    tasks.push(
        "Restart applications that read their ServiceAccount token or ca.crt only once.".to_owned(),
    );
    tasks.push("Look for back doors in users, identity providers, role bindings, join tokens, machine configs, webhooks and workloads.".to_owned());
    let people = api.items("/apis/podium.dev/v1/people")?;
    let users: Vec<&str> = people.iter().map(object::name).collect();
    if !users.is_empty() {
        tasks.push(format!(
            "Send these users a new `podium user kubeconfig NAME` over a trusted channel: {}.",
            users.join(", ")
        ));
    }
    Ok(tasks)
}

/// Lists what the user must do after the loss of a worker.
fn list_worker_tasks(api: &Api, name: &str) -> anyhow::Result<Vec<String>> {
    let pods = api.items(&format!("/api/v1/pods?fieldSelector=spec.nodeName={name}"))?;
    let namespaces: BTreeSet<&str> = pods.iter().map(object::namespace).collect();
    let current = if namespaces.is_empty() {
        "none".to_owned()
    } else {
        Vec::from_iter(namespaces).join(", ")
    };
    Ok(vec![
        format!(
            "Replace the Secrets that pods on {name} used or could read (namespaces of its current pods: {current})."
        ),
        "Replace the TLS and password Secrets of Ingresses and Gateways, which every machine has."
            .to_owned(),
    ])
}

/// Performs one step of the key rotation. Returns the client for the next step, which has the new credentials if this
/// step has replaced them.
fn perform(
    step: Step,
    mut api: Api,
    files: &CredentialFiles,
    state: &mut Progress,
) -> anyhow::Result<Api> {
    match step {
        Step::BackupKey => set_backup_key(&api, state, BACK_UP_LATER)?,
        Step::ApiKeys => {
            progress::note("replacing the CA, the ServiceAccount signing key and the admin key");
            send_command(&api, "authority?now=true")?;
            (api, _) = renew(&api, &files.kubeconfigs)?;
            send_command(&api, "tokens?now=true")?;
            let copies;
            (api, copies) = admin::replace_key(&api, files, None)?;
            progress::note(copies.describe().trim_end());
            // Set the backup key again: until now, the stolen credentials could have replaced it.
            set_backup_key(&api, state, BACK_UP_LATER)?;
        }
        Step::Backup => set_backup_key(&api, state, BACK_UP_NOW)?,
        Step::ConfigTokens => replace_config_tokens(&api, files, state)?,
    }
    Ok(api)
}

fn set_backup_key(api: &Api, state: &Progress, when: &str) -> anyhow::Result<()> {
    state
        .backup_key
        .iter()
        .try_for_each(|file| retry(|| backup::set_key(api, file, true, when)).map(drop))
}

/// Replaces the tokens of the machine configs. The saved progress then no longer needs these secrets.
fn replace_config_tokens(
    api: &Api,
    files: &CredentialFiles,
    state: &mut Progress,
) -> anyhow::Result<()> {
    state.tasks.extend(config_tokens::replace(api, files, &state.token, &state.voter_token)?);
    state.token.clear();
    state.voter_token.clear();
    Ok(())
}

fn locate_progress(dir: &Path, machine: &str, identity_key: &str) -> PathBuf {
    let identity = blake3::hash(identity_key.as_bytes()).to_hex();
    dir.join("expulsions").join(format!("{}-{}.json", escaped(machine), &identity[..16]))
}

fn load(path: &Path) -> anyhow::Result<Option<Progress>> {
    if !path.try_exists().with_context(|| path.display().to_string())? {
        return Ok(None);
    }
    serde_json::from_slice(&std::fs::read(path)?).with_context(|| path.display().to_string())
}

fn save(path: &Path, state: &Progress) -> anyhow::Result<()> {
    std::fs::create_dir_all(path.with_file_name("")).with_context(|| path.display().to_string())?;
    secret::replace(path, |path| secret::write(path, &serde_json::to_string(state)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connect::api::decode;

    #[test]
    fn progress_holds_neither_for_a_copy_nor_after_a_rollback() {
        let done = json!({"machineUid": "a", "stolenRoot": "old", "remaining": [], "hadStore": true, "token": "", "voterToken": "", "tasks": []});
        let done: Progress = serde_json::from_value(done).unwrap();
        for (uid, root, applies) in [("a", "new", true), ("b", "new", false), ("a", "old", false)] {
            let machine = json!({"metadata": {"uid": uid}, "spec": {"voting": "Expelled"}});
            assert_eq!(
                done.applies_to(
                    &decode(&machine).unwrap(),
                    &decode(&json!({"authority": {"keys": [{"id": root}]}})).unwrap()
                ),
                applies
            );
        }
    }

    #[test]
    fn expulsion_progress_format_matches_its_fixtures() {
        let path = locate_progress(Path::new(""), "n1", "key");
        podium_formats::Format::new("expulsion-progress", 1)
            .bytes("path", path.as_os_str().as_encoded_bytes())
            .json::<Progress>("progress")
            .check();
    }
}
