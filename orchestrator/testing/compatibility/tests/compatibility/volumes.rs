//! Compatibility tests for the backing files of local and replicated volumes that earlier releases wrote.

use std::path::PathBuf;
use std::process::Command;

use podium_compatibility::Fixture;
use podium_disks::{Disks, FileSpec, Layout};

use crate::string;

/// The fixture's volumes, and a data disk for new ones, so that the host's free space does not matter.
pub(crate) struct Volumes {
    pub(crate) disks: Disks,
    data_disk: PathBuf,
}

impl Volumes {
    pub(crate) fn open(fixture: &Fixture) -> Self {
        let [state, others, templates, run, file] =
            ["volumes", "mnt", "templates", "run", "data.ext4"].map(|it| fixture.path(it));
        let data_disk = others.join("data");
        let execute = |command: &mut Command| assert!(command.status().expect("spawn").success());
        execute(Command::new("/sbin/mkfs.ext4").arg("-qb4096").arg(&file).arg("256M"));
        execute(
            Command::new("mount").args(["-o", "loop,X-mount.mkdir"]).arg(&file).arg(&data_disk),
        );
        let layout = Layout { state, others, given: vec!["data".to_owned()], templates, run };
        Self { disks: Disks::new(layout), data_disk }
    }

    fn assert_clone_has_data(&self, reported: &serde_json::Value) {
        let source = string(&reported["handle"]);
        let name = &format!("clone-{source}");
        self.disks.make(&FileSpec { name, source, ..FileSpec::default() }).expect(name);
        assert_eq!(self.read_data(name), string(&reported["data"]));
    }

    /// Mounts a volume and reads the file that the pod wrote.
    pub(crate) fn read_data(&self, name: &str) -> String {
        let directory = self.disks.mount(name, &[]).expect("the volume mounts");
        let data = std::fs::read_to_string(directory.join("data"));
        self.disks.close(name).expect("the volume unmounts");
        data.expect("read the pod's file").trim().to_owned()
    }
}

impl Drop for Volumes {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.data_disk).status();
    }
}

#[test]
fn local_volume_from_earlier_release_keeps_its_data() {
    for fixture in Fixture::full() {
        let reported = &fixture.report["volumes"]["local"];
        assert_eq!(
            Volumes::open(&fixture).read_data(string(&reported["handle"])),
            string(&reported["data"])
        );
    }
}

/// Reads through a clone, because the host's kernel may lack md (software RAID). `make upgrade-test` assembles old replicas into an array.
#[test]
fn volume_replica_from_earlier_release_keeps_its_data() {
    for fixture in Fixture::full() {
        Volumes::open(&fixture).assert_clone_has_data(&fixture.report["volumes"]["replicated"]);
    }
}

#[test]
fn snapshots_and_deleted_volume_from_earlier_release_keep_their_data() {
    for fixture in Fixture::since_0_3() {
        let volumes = Volumes::open(&fixture);
        volumes.assert_clone_has_data(&fixture.report["snapshots"]["local"]);
        volumes.assert_clone_has_data(&fixture.report["snapshots"]["replicated"]);
        volumes.assert_clone_has_data(&fixture.report["trash"]);
    }
}
