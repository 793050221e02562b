//! Administration of the stack's Vault, whose members start sealed.

use anyhow::{Context as _, ensure};
use podium_qemu_tests::scenario::Rig;
use serde_json::Value;

const MEMBERS: [&str; 3] = ["vault-0", "vault-1", "vault-2"];
const SETUP: &str = r#"
vault secrets list | grep -q ^kv/ || vault secrets enable kv
vault write kv/shop word=swordfish
echo 'path "kv/shop" { capabilities = ["read"] }' | vault policy write shop -
vault auth list | grep -q ^kubernetes/ || vault auth enable kubernetes
vault write auth/kubernetes/config kubernetes_host=https://kubernetes.default.svc
vault write auth/kubernetes/role/shop bound_service_account_names=default bound_service_account_namespaces=shop policies=shop
"#;

pub(super) struct Vault {
    unseal_key: String,
    root_token: String,
}

impl Vault {
    pub(super) fn initialize(rig: &mut Rig) -> anyhow::Result<Self> {
        let keys = run(
            rig,
            MEMBERS[0],
            "vault operator init -key-shares=1 -key-threshold=1 -format=json",
        )?;
        let keys: Value = serde_json::from_str(&keys)?;
        let vault = Self {
            unseal_key: keys["unseal_keys_hex"][0].as_str().context("no unseal key")?.to_owned(),
            root_token: keys["root_token"].as_str().context("no root token")?.to_owned(),
        };
        vault.unseal(rig)?;
        vault.run_as_root(rig, MEMBERS[0], SETUP)?;
        Ok(vault)
    }

    /// Unseals all members, and waits until the loss of one is tolerable.
    pub(super) fn unseal(&self, rig: &mut Rig) -> anyhow::Result<()> {
        for member in MEMBERS {
            run(
                rig,
                member,
                &format!("vault operator unseal {} | grep '^Sealed *false'", self.unseal_key),
            )?;
        }
        self.run_as_root(
            rig,
            MEMBERS[0],
            "vault operator raft autopilot state | grep '^Failure Tolerance: *1'",
        )
    }

    pub(super) fn remove_member(&self, rig: &mut Rig, lost: &str) -> anyhow::Result<()> {
        let other = MEMBERS[usize::from(lost == MEMBERS[0])];
        self.run_as_root(rig, other, &format!("vault operator raft remove-peer {lost}"))
    }

    fn run_as_root(&self, rig: &mut Rig, member: &str, script: &str) -> anyhow::Result<()> {
        run(rig, member, &format!("export VAULT_TOKEN={}\n{script}", self.root_token)).map(drop)
    }
}

/// Reads the secret as the web application, whose token Vault checks with a TokenReview.
pub(super) fn check_secret(rig: &mut Rig) -> anyhow::Result<()> {
    let secret = rig.until("Vault's secret", |rig| {
        rig.shell("shop", "deployment/web", "/www/cgi-bin/read-secret").map(Some)
    })?;
    ensure!(secret.contains("swordfish"), "Vault returned {secret}");
    Ok(())
}

fn run(rig: &mut Rig, member: &str, script: &str) -> anyhow::Result<String> {
    rig.until(member, |rig| rig.strict_shell("vault", member, script).map(Some))
}
