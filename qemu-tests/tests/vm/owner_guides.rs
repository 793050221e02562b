//! Tests of the guides for a lost laptop, for new voters and for new static addresses, with their commands as printed.

use std::fs;
use std::net::SocketAddrV4;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_init::config::document::Document;
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::{Rig, native_options, project, refused};
use podium_tidy::markdown::DocPage;

/// The port of `--direct`.
const REPAIR_PORT: u16 = 6445;

/// A computer with the CLI, and with the cluster's credentials under the name `shed`.
struct Computer(tempfile::TempDir);

impl Computer {
    fn new(rig: &Rig) -> anyhow::Result<Self> {
        let home = tempfile::tempdir()?;
        let credentials = home.path().join(".podium/clusters/shed");
        fs::create_dir_all(&credentials)?;
        for file in podium_client::credentials::FILES.into_iter().chain(["machine.yaml"]) {
            fs::copy(rig.cluster.layout().cluster().join(file), credentials.join(file))?;
        }
        let podium = std::env::var_os("PODIUM").context("PODIUM is not set")?;
        std::os::unix::fs::symlink(podium, home.path().join("podium"))?;
        std::os::unix::fs::symlink(rig.kubectl.program(), home.path().join("kubectl"))?;
        Ok(Self(home))
    }

    fn run(&self, script: &str) -> anyhow::Result<String> {
        let home = self.0.path();
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-ec", script])
            .current_dir(home)
            .env_clear()
            .env("HOME", home)
            .env("PATH", home);
        Ok(String::from_utf8(debian::run(shell).with_context(|| script.to_owned())?)?)
    }

    /// Runs the block of a guide that has `text`, with the test's addresses in place of the guide's.
    fn follow(
        &self,
        guide: &str,
        text: &str,
        addresses: &[(&str, String)],
    ) -> anyhow::Result<String> {
        let page = DocPage::read(Path::new(guide), &fs::read_to_string(project().join(guide))?);
        let block = page.blocks.iter().find(|block| block.text.contains(text));
        let script = block.with_context(|| format!("{guide} lacks {text}"))?.text.clone();
        self.run(&addresses.iter().fold(script, |script, (old, new)| script.replace(old, new)))
    }
}

mod native {
    mod long {
        use super::super::*;

        #[test]
        fn nothing_on_a_lost_laptop_works_after_its_guide() -> anyhow::Result<()> {
            const GUIDE: &str = "docs/security/lost-laptop.md";
            let rig = &mut Rig::prepare(&native_options("guide-laptop", 2)?.with_workers(1))?;
            rig.cluster.machine(0).power_on()?;
            rig.wait_ready()?;
            let (lost, new) = (Computer::new(rig)?, Computer::new(rig)?);
            let addresses = [("10.0.2.11", rig.cluster.api_address(0).to_string())];
            lost.follow(GUIDE, "podium kubeconfig", &addresses)?;
            lost.run("podium backup key backup.key")?;
            let token = lost.run(
                "kubectl create serviceaccount finder >&2
                 kubectl create clusterrolebinding finder --clusterrole cluster-admin --serviceaccount default:finder >&2
                 kubectl create token finder",
            )?;
            let use_token = format!(
                "kubectl --kubeconfig /dev/null --insecure-skip-tls-verify --server https://{} --token {} get secrets",
                rig.cluster.api_address(0),
                token.trim()
            );
            lost.run(&use_token)?;

            new.follow(GUIDE, "podium kubeconfig", &addresses)?;
            new.follow(GUIDE, "rotate admin", &addresses)?;
            refused(lost.run("podium status"), "refuses your key")?;
            refused(lost.run("kubectl get nodes"), "tls: unknown certificate authority")?;
            let additions = new.follow(GUIDE, "token list", &addresses)?;
            ensure!(additions.contains("default/finder"), "{additions}");
            new.follow(GUIDE, "backup key", &addresses)?;
            refused(lost.run(&use_token), "You must be logged in")?;
            // This cluster has no backup plan.
            let save = [("backup now", "backup save new.backup --key new-backup.key".to_owned())];
            new.follow(GUIDE, "backup kit", &save)?;
            new.run("podium backup check new.backup --key new-kit/backup.key")?;
            // The second machine has a config from the lost laptop.
            rig.cluster.machine(1).power_on()?;
            rig.wait_for_line(1, &["another token"])?;
            rig.cluster.machine(1).cut_power()?;
            new.follow("docs/operate/quorum-recovery.md", "podium token create", &[])?;
            fs::copy(new.0.path().join("n4.yaml"), &rig.cluster.machine(1).options().config)?;
            rig.cluster.machine(1).blank_disk()?;
            rig.cluster.machine(1).power_on()?;
            rig.wait_for_line(1, &["node n2 is ready"]).map(drop)
        }

        #[test]
        fn two_voters_get_new_static_addresses_by_their_guide() -> anyhow::Result<()> {
            const GUIDE: &str = "docs/operate/change-addresses.md";
            let rig = &mut Rig::boot(&native_options("guide-addresses", 2)?)?;
            rig.wait_for_voters(&[0, 1])?;
            let computer = Computer::new(rig)?;
            let old_addresses = [rig.cluster.address(0), rig.cluster.address(1)];
            // This only tells the rig where to look: the machines keep their leases.
            rig.cluster.readdress()?;
            for (machine, old_address) in (0..).zip(old_addresses) {
                let old_port =
                    rig.cluster.switch().forward(0, SocketAddrV4::new(old_address, REPAIR_PORT))?;
                let new_port = rig.forward_port(machine, REPAIR_PORT)?;
                let addresses =
                    [("10.0.2.11", old_port.to_string()), ("192.168.1.11", new_port.to_string())];
                computer.follow(GUIDE, "machine config", &addresses)?;
                let file = computer.0.path().join("n1.yaml");
                let mut config = Document::from_yaml(&fs::read_to_string(&file)?)?;
                let network = format!(
                    "{{\"address\": \"{}/24\", \"gateway\": \"10.77.0.1\", \"nameservers\": [\"10.77.0.1\"]}}",
                    rig.cluster.address(machine)
                );
                config.machine.get_or_insert_default().network =
                    Some(serde_json::from_str(&network)?);
                fs::write(&file, config.to_yaml()?)?;
                let output = computer.follow(GUIDE, "machine apply", &addresses)?;
                ensure!(output.contains("confirmed the config: machine.network"), "{output}");
            }
            let api = [("192.168.1.11", rig.forward_port(0, 6443)?.to_string())];
            rig.until("the cluster at its new addresses", |rig| {
                let status = computer.follow(GUIDE, "podium kubeconfig", &api)?;
                let has_address =
                    |machine| status.contains(&rig.cluster.address(machine).to_string());
                ensure!((0..2).all(has_address), "{status}");
                Ok(Some(()))
            })
        }
    }
}
