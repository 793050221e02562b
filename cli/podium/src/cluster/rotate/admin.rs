//! `podium key rotate admin`: replaces the admin key.
//!
//! It registers the new key, tests it, writes it wherever the old key is stored, and then uses it to revoke all others. Both keys are valid
//! until the last step, so an interruption never locks the user out, and a second run completes the rotation.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use podium_client::credentials::{Credentials, NewKey};
use podium_client::exit::ExitReason;
use podium_client::kubeconfig::{self, Context};
use serde_json::json;

use super::{PATH, PAUSE, order};
use crate::connect::{Api, ClusterArgs};
use crate::kubeconfig_merge;
use crate::{output, progress, secret};

/// Time for a new key to propagate to the other voters.
const LIMIT: Duration = Duration::from_secs(30);

/// Options of `podium key rotate admin`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Write a new kubeconfig to this file. Required if the old key is lost and you authenticate as another cluster-admin.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    #[command(flatten)]
    at: ClusterArgs,
}

pub(super) fn run(dir: &Path, Options { out, at }: &Options) -> anyhow::Result<()> {
    let api = at.api(dir)?;
    let (old, has_key) = (api.context(), api.read(PATH)?["byAdministratorKey"] == true);
    let old_key = kubeconfig::pem(&old.user, "client-key")?.filter(|_| has_key);
    if old_key.is_none() && out.is_none() {
        return Err(ExitReason::Usage.because(
            "the current admin key is not in your kubeconfig: pass --out to choose a file for the new key",
        ));
    }
    let key = NewKey::make()?;
    order(&api, &format!("administrator?request={}", URL_SAFE_NO_PAD.encode(&key.request)))?;
    let new =
        Context { user: kubeconfig::user(&key.administrator_pem()?, &key.key_pem), ..old.clone() };
    let by_new = Api::new(new.clone())?;
    let works = || Ok(by_new.read(PATH).ok().filter(|it| it["byAdministratorKey"] == true));
    progress::until(LIMIT, PAUSE, works)?
        .context("the new key failed to authenticate; the old key remains valid")?;
    let mut files = Vec::new();
    if let Some(file) = out {
        secret::write(file, &format!("{:#}", new.document(&new.name, "admin")))?;
        files.push(file.clone());
    }
    if let Some(old_key) = old_key {
        let credentials = Credentials::open(&at.folder(dir, &old.name)).ok();
        if let Some(credentials) =
            credentials.filter(|it| it.key_pem().is_ok_and(|pem| pem == old_key))
        {
            files.extend(credentials.replace_key(&key)?);
        }
        files.extend(kubeconfig_merge::follow(&at.kubeconfigs(dir), old, &new)?);
    }
    anyhow::ensure!(
        !files.is_empty(),
        "the new key was not saved to any file, so the old key remains valid: pass --out"
    );
    let mut keys = order(&by_new, "revocation")
        .context("cannot revoke the old key, which may still be valid: run this command again")?;
    keys["files"] = json!(files);
    let files: String = files.iter().map(|file| format!("  {}\n", file.display())).collect();
    output::print_result(
        &keys,
        format!(
            "The admin key was rotated. The old key is revoked and its connections are closed. \
             Updated:\n{files}Other copies of the old key no longer work. Machine configs need no change.\n"
        ),
    )
}
