//! `podium key rotate cluster-token`: replaces `cluster.token` and `cluster.voterToken`, with which a copy of a machine
//! config can join the cluster.

use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;

use super::files::CredentialFiles;
use super::{read_keys, retry};
use crate::cluster::machine::patch;
use crate::connect::{Api, ClusterArgs};
use crate::{output, progress, secret};

pub(super) fn run(dir: &Path, cluster: &ClusterArgs) -> anyhow::Result<()> {
    let (files, api) = CredentialFiles::lock(dir, cluster)?;
    let token = URL_SAFE_NO_PAD.encode(secret::random()?);
    let voter_token = URL_SAFE_NO_PAD.encode(secret::random()?);
    progress::note("If this command is interrupted, run it again.");
    let task = replace(&api, &files, &token, &voter_token)?;
    let summary = format!(
        "The tokens are replaced, so earlier copies of the configs and installers cannot join. {}",
        task.as_deref().unwrap_or("The credentials directory has the new ones; save it again.")
    );
    output::print_result(&json!({"tasks": Vec::from_iter(task)}), summary)
}

/// Rolls out the new tokens to all machine configs, and saves them in the credentials directory. Returns what the user
/// must do if there is no such directory.
pub(super) fn replace(
    api: &Api,
    files: &CredentialFiles,
    token: &str,
    voter_token: &str,
) -> anyhow::Result<Option<String>> {
    progress::note("replacing cluster.token and cluster.voterToken");
    let directories = files.open_credentials(api, &read_keys(api)?);
    for credentials in &directories {
        credentials.save_next_token(token)?;
    }
    let text =
        json!({"cluster": {"token": token, "$ifPresent": {"voterToken": voter_token}}}).to_string();
    let absent = retry(|| patch::roll_out(api, &text))?;
    if !absent.is_empty() {
        progress::note(format!(
            "podium: warning: these machines get the new tokens when they return: {}",
            absent.join(", ")
        ));
    }
    for credentials in &directories {
        credentials.replace_tokens(token, voter_token)?;
    }
    Ok(directories.is_empty().then(|| {
        "Copy cluster.token from `podium machine config NAME` into your `token` file and saved configs.".to_owned()
    }))
}
