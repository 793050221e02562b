//! `podium rotate admin`: another key for the administrator.
//!
//! ```text
//!   admit the new key ──► use it ──► write it wherever the old one is ──► revoke all others, by it
//! ```
//!
//! Until the last step both keys count, so wherever this is broken off, what is on the disk gets in; run again, it does the rest.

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

/// Until another voter than the one that has admitted a key knows it.
const LIMIT: Duration = Duration::from_secs(30);

/// Where the new key goes, beside where the old one is.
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
            "you do not have the administrator's key: say with --out where the new one goes",
        ));
    }
    let key = NewKey::make()?;
    order(&api, &format!("administrator?request={}", URL_SAFE_NO_PAD.encode(&key.request)))?;
    let new =
        Context { user: kubeconfig::user(&key.administrator_pem()?, &key.key_pem), ..old.clone() };
    let by_new = Api::new(new.clone())?;
    let works = || Ok(by_new.read(PATH).ok().filter(|it| it["byAdministratorKey"] == true));
    progress::until(LIMIT, PAUSE, works)?
        .context("the new key does not get in, so the old one stays")?;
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
        "the new key is in no file, so the old one stays: say --out"
    );
    let mut keys =
        order(&by_new, "revocation").context("the old key may still count: run this again")?;
    keys["files"] = json!(files);
    let files: String = files.iter().map(|file| format!("  {}\n", file.display())).collect();
    output::tell(
        &keys,
        format!(
            "The administrator's key is another; the old one is revoked, and its connections are cut. Written:\n{files}\
             Other copies of the old key are good for nothing now. Machines need no new config.\n"
        ),
    )
}
