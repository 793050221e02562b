//! Tests of `podium volume cp` and `podium backup cp`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::ensure;
use podium_local_cluster::debian;
use podium_qemu_tests::scenario::volumes::{claim, pod, select_machine};
use podium_qemu_tests::scenario::{Rig, native_options, refused};

use crate::restore::Desk;

const FILES: &str = r#"mkdir -p in/photos/empty; cd in; head -c 300000 /dev/urandom >photos/a; ln photos/a hard; ln -s /etc/passwd link
    truncate -s 1G sparse; echo end >>sparse; echo odd >"$(printf 'a b\n\377')"; mkfifo fifo
    chown -R 100000:70000 .; chmod 4750 photos/a; chmod 700 .; touch -h -d 2001-02-03T04:05:06.789 link photos"#;

fn run_shell(directory: &Path, script: &str) -> anyhow::Result<Vec<u8>> {
    let mut shell = Command::new("sh");
    shell.args(["-ec", script]).current_dir(directory);
    debian::run(shell)
}

/// Compares two trees by GNU tar's view of them.
fn expect_same(desk: &Desk, copy: &str) -> anyhow::Result<()> {
    let archive = "tar -c --sparse --numeric-owner --sort=name --format=gnu . | sha256sum; stat -c '%y %h' photos hard";
    ensure!(
        run_shell(&desk.path("in"), archive)? == run_shell(&desk.path(copy), archive)?,
        "{copy} differs"
    );
    Ok(())
}

mod native {
    use super::*;

    #[test]
    fn files_go_into_a_claim_and_come_out_of_it_and_of_its_backup_unchanged() -> anyhow::Result<()>
    {
        let rig = &mut Rig::boot(&native_options("volume-cp", 2)?.with_workers(1))?;
        let desk = Desk::new(rig)?;
        run_shell(&desk.path(""), FILES)?;
        let waiting = pod(
            "app",
            &["data"],
            &format!("{} schedulingGates: [{{name: later}}],", select_machine(1)),
        );
        rig.until("the claim", |rig| {
            rig.apply(&(claim("data", "local", "16Mi", "") + &waiting)).map(Some)
        })?;
        refused(desk.run("volume cp data:/ out"), "has no volume yet")?;
        refused(desk.run("volume cp missing data:/"), "missing: No such file")?;
        desk.run("volume cp in data:/in")?;
        desk.run("volume cp data:/in out")?;
        run_shell(&desk.path(""), "mkdir -m 700 private")?;
        desk.run("volume cp private data:/")?;
        ["private", "whole"]
            .iter()
            .try_for_each(|name| desk.run(&format!("volume cp data:/ {name}")).map(drop))?;
        assert_eq!(run_shell(&desk.path(""), "stat -c %a private whole")?, b"700\n755\n");
        expect_same(&desk, "out")?;
        refused(desk.run("volume cp data:/missing out"), "No such file")?;

        rig.kubectl.run(&[
            "patch",
            "pod/app",
            "--type=merge",
            "-p",
            r#"{"spec": {"schedulingGates": null}}"#,
        ])?;
        rig.wait_for_pods("default", &["app"])?;
        refused(desk.run("volume cp in data:/"), "the pod app is running on this claim")?;
        desk.run("backup save night")?;
        desk.run("backup cp night data:/in saved")?;
        expect_same(&desk, "saved")?;
        desk.run("backup cp night pvc/data:in/photos/a one")?;
        ensure!(fs::read(desk.path("one"))? == fs::read(desk.path("in/photos/a"))?);

        // The copy's own pod cannot start before this one exists.
        rig.apply(&claim("late", "local", "16Mi", ""))?;
        rig.kubectl.run(&["taint", "nodes", "--all", "wait:NoSchedule"])?;
        std::thread::scope(|scope| {
            let copy = scope.spawn(|| desk.run("volume cp in late:/"));
            rig.until("the temporary pod", |rig| {
                Ok(rig
                    .field("default", "pods", ".items[*].status.phase")?
                    .contains("Pending")
                    .then_some(()))
            })?;
            rig.apply(&pod("early", &["late"], ""))?;
            rig.kubectl.run(&["taint", "nodes", "--all", "wait-"])?;
            refused(copy.join().unwrap(), "the pod early started during the copy")
        })?;
        rig.kubectl.run(&["delete", "pod/early"])?;

        fs::write(desk.path("large"), vec![1; 32 << 20])?;
        refused(desk.run("volume cp large data:in/photos/a --allow-running"), "does not fit")?;
        assert_eq!(
            rig.strict_shell("default", "app", "stat -c %s /data/in/photos/a")?.trim(),
            "300000"
        );
        rig.kubectl.run(&[
            "label",
            "namespace/default",
            "pod-security.kubernetes.io/enforce=restricted",
        ])?;
        refused(desk.run("volume cp data:in/photos/a two"), "pass --owner")?;
        desk.run("volume cp one default/data:new/b --allow-running --owner 100000:70000")?;
        assert_eq!(
            rig.strict_shell("default", "app", "stat -c %u /data/new/b /data/new")?.trim(),
            "100000\n100000"
        );
        rig.until("the temporary pods to end", |rig| {
            Ok((rig.field("default", "pods", ".items[*].metadata.name")? == "app").then_some(()))
        })
    }
}
