//! A shared volume on a single machine, through the life of its claim.

use anyhow::{Context as _, ensure};
use podium_local_cluster::ClusterOptions;
use podium_qemu_tests::scenario::volumes::{claim, pod};
use podium_qemu_tests::scenario::{Rig, blank, project};

use super::{read_export, shared_claim, writers};

const NFS_SERVER: &str = "grep -c '^nfsd ' /proc/modules || :";

/// The first YAML block of the guide that contains `words`.
fn read_example(words: &str) -> anyhow::Result<String> {
    let guide = std::fs::read_to_string(project().join("docs/storage/shared-volumes.md"))?;
    let mut blocks = guide.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
    Ok(blocks.find(|block| block.contains(words)).context("no such example")?.to_owned())
}

#[test]
fn claim_with_one_replica_is_shared_expanded_copied_and_undeleted() -> anyhow::Result<()> {
    let options = ClusterOptions { memory_mebibytes: 768, ..blank("vm-shared-single")? };
    let mut rig = Rig::boot(&options)?;
    let result = share(&mut rig)
        .and_then(|()| fill_and_expand(&mut rig))
        .and_then(|()| copy(&mut rig))
        .and_then(|()| reboot_and_undelete(&mut rig));
    result.with_context(|| rig.cluster.consoles())
}

fn share(rig: &mut Rig) -> anyhow::Result<()> {
    rig.apply(&pod("plain", &[], ""))?;
    rig.wait_for_pods("default", &["plain"])?;
    ensure!(rig.strict_shell("default", "plain", NFS_SERVER)? == "0", "nfsd is loaded unasked");
    rig.apply(&read_example("copies: \"1\"")?)?;
    rig.apply(&shared_claim("files", "single", "64Mi", ""))?;
    rig.apply(&[pod("one", &["files"], ""), pod("two", &["files"], "")].concat())?;
    rig.wait_for_pods("default", &["one", "two"])?;
    ensure!(rig.strict_shell("default", "plain", NFS_SERVER)? == "1");
    ensure!(rig.strict_shell("default", "one", "ls -A /files")?.is_empty(), "it is not empty");
    rig.strict_shell("default", "one", "echo kept > /files/a; chown 1000:2000 /files/a; sync")?;
    let seen = rig.strict_shell("default", "two", "cat /files/a; stat -c %u:%g /files/a")?;
    ensure!(seen == "kept\n1000:2000", "{seen}");
    writers::push_image(rig)?;
    writers::start_holder(rig, "first", 0)?;
    writers::wait_for_holder(rig, "first")?;
    writers::start_holder(rig, "second", 0)?;
    writers::wait_for_holder(rig, "first")?;
    ensure!(writers::count_held(rig, "second")? == 0, "two pods of one node hold the same lock");
    rig.kubectl.run(&["delete", "pod", "first"])?;
    writers::wait_for_holder(rig, "second")?;
    rig.kubectl.run(&["delete", "pod", "second"])?;
    rig.strict_shell("default", "one", "rm /files/held").map(drop)
}

fn fill_and_expand(rig: &mut Rig) -> anyhow::Result<()> {
    let write = "dd if=/dev/zero of=/files/large bs=1M count=80 conv=fsync 2>&1";
    let full = rig.shell("default", "one", &format!("{write} || :"))?;
    ensure!(full.contains("No space left on device"), "{full}");
    let larger = r#"{"spec": {"resources": {"requests": {"storage": "128Mi"}}}}"#;
    rig.kubectl.run(&["patch", "pvc", "files", "-p", larger])?;
    rig.until("the expansion", |rig| {
        Ok((rig.field("default", "pvc/files", ".status.capacity.storage")? == "128Mi")
            .then_some(()))
    })?;
    rig.strict_shell("default", "two", &format!("rm /files/large; {write}; rm /files/large"))
        .map(drop)
}

/// A snapshot restores as a read-only shared claim and as an ordinary one.
fn copy(rig: &mut Rig) -> anyhow::Result<()> {
    rig.take_volume_snapshot("monday", "files")?;
    let source =
        "dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: monday},";
    let read_only = claim("many", "single", "128Mi", source).replace("WriteOnce", "OnlyMany");
    let reader = pod("reader", &["many", "once"], "");
    rig.apply(&[read_only, claim("once", "local", "128Mi", source), reader].concat())?;
    rig.wait_for_pods("default", &["reader"])?;
    let seen =
        rig.strict_shell("default", "reader", "cat /many/* /once/*; touch /many/c 2>&1 || :")?;
    ensure!(seen.starts_with("kept\nkept\n") && seen.contains("Read-only file system"), "{seen}");
    rig.kubectl.run(&["delete", "pod", "reader"]).map(drop)
}

fn reboot_and_undelete(rig: &mut Rig) -> anyhow::Result<()> {
    rig.strict_shell("default", "two", "echo unsynced >> /files/a")?;
    rig.cluster.shut_down(podium_qemu_tests::scenario::WAIT_TIMEOUT)?;
    let console = rig.console(0);
    ensure!(!console.contains("timed out waiting for a network"), "the shutdown was delayed");
    rig.cluster.power_on()?;
    rig.wait_ready()?;
    let expect_data = |rig: &mut Rig, pod| {
        let seen =
            rig.until("the file", |rig| rig.shell("default", pod, "cat /files/a").map(Some))?;
        ensure!(seen.trim() == "kept\nunsynced", "{seen}");
        Ok(())
    };
    expect_data(rig, "one")?;
    rig.kubectl.run(&["delete", "pods", "one", "two"])?;
    rig.until("the server to stop", |rig| {
        let is_open = rig.strict_shell("default", "plain", "ls /sys/block")?.contains("md_podium");
        Ok((read_export(rig, "files")?["server"].is_null() && !is_open).then_some(()))
    })?;
    rig.kubectl.run(&["delete", "pvc", "files"])?;
    rig.until("the undelete", |rig| rig.podium(&["undelete", "pvc/files", "--yes"]).map(Some))?;
    rig.apply(&pod("three", &["files"], ""))?;
    expect_data(rig, "three")
}
