use std::process::Command;

use super::super::sysfs::write_files;
use super::*;

/// A root directory whose device nodes are regular files.
struct Machine {
    root: tempfile::TempDir,
    inventory: Inventory,
}

impl Machine {
    fn new() -> Self {
        let root = tempfile::tempdir().expect("a directory");
        let inventory = Inventory::open(root.path()).expect("an inventory");
        Self { root, inventory }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path)
    }

    /// Adds or replaces a blank virtio disk of 4 MiB.
    fn attach(&mut self, name: &str, number: &str, disk_sequence: &str) {
        let attributes = [
            ("dev", number),
            ("diskseq", disk_sequence),
            ("size", "8192"),
            ("serial", name),
            ("device/vendor", "0x1af4"),
        ];
        write_files(&self.path("sys/class/block").join(name), &attributes);
        fs::write(self.path("dev").join(name), vec![0; 4 << 20]).expect("a disk");
        self.inventory.refresh(name);
    }

    fn format(&mut self, name: &str, label: &str) {
        let mut mkfs = Command::new("/usr/sbin/mkfs.ext4");
        mkfs.args(["-q", "-L", label]).arg(self.path("dev").join(name));
        assert!(mkfs.status().expect("e2fsprogs is installed").success());
        self.inventory.refresh(name);
    }

    fn run_probes(&mut self, now: Instant) {
        for probe in self.inventory.take_due_probes(now) {
            self.inventory.finish_probe(&probe, probe.run(), now);
        }
        self.inventory.publish();
    }

    /// Returns `None` without an entry, and an empty text for a blank device.
    fn file_system_type(&self, number: &str) -> Option<String> {
        let entry = fs::read_to_string(self.path(&format!("run/udev/data/b{number}"))).ok()?;
        Some(entry.lines().filter_map(|line| line.strip_prefix("E:ID_FS_TYPE=")).collect())
    }

    fn link_target(&self, link: &str) -> Option<PathBuf> {
        fs::read_link(self.path("dev/disk").join(link)).ok()
    }
}

#[test]
fn hung_disk_has_links_but_no_entry_and_delays_no_other() {
    let mut machine = Machine::new();
    machine.attach("vda", "254:0", "1");
    assert_eq!(machine.inventory.take_due_probes(Instant::now()).len(), 1);
    machine.inventory.refresh("vda");
    assert_eq!(machine.inventory.next_probe(), None);
    machine.attach("vdb", "254:16", "2");
    machine.run_probes(Instant::now());
    assert_eq!(machine.link_target("by-id/virtio-vda"), Some("../../vda".into()));
    assert_eq!(machine.file_system_type("254:0"), None);
    assert_eq!(machine.file_system_type("254:16").as_deref(), Some(""));
}

#[test]
fn result_for_a_replaced_disk_is_discarded() {
    let mut machine = Machine::new();
    machine.attach("vda", "254:0", "1");
    let stale = machine.inventory.take_due_probes(Instant::now()).remove(0);
    machine.attach("vda", "254:0", "2");
    machine.format("vda", "data");
    machine.run_probes(Instant::now());
    machine.inventory.finish_probe(&stale, Ok(Description::default()), Instant::now());
    machine.inventory.publish();
    assert_eq!(machine.file_system_type("254:0").as_deref(), Some("ext4"));
}

#[test]
fn write_during_a_probe_causes_another() {
    let mut machine = Machine::new();
    machine.attach("vda", "254:0", "1");
    let probe = machine.inventory.take_due_probes(Instant::now()).remove(0);
    let blank = probe.run();
    machine.format("vda", "data");
    machine.inventory.finish_probe(&probe, blank, Instant::now());
    machine.run_probes(Instant::now());
    assert_eq!(machine.file_system_type("254:0").as_deref(), Some("ext4"));
}

#[test]
fn unreadable_disk_is_not_blank_and_is_read_again() {
    let mut machine = Machine::new();
    machine.attach("vda", "254:0", "1");
    fs::write(machine.path("dev/vda"), "").expect("truncated");
    let now = Instant::now();
    machine.run_probes(now);
    assert_eq!(machine.file_system_type("254:0").as_deref(), Some("unknown"));
    assert_eq!(machine.inventory.next_probe(), Some(now + RETRY_DELAY_MIN));
    fs::write(machine.path("dev/vda"), vec![0; 4 << 20]).expect("restored");
    machine.run_probes(now + RETRY_DELAY_MIN);
    assert_eq!(machine.file_system_type("254:0").as_deref(), Some(""));
    assert_eq!(machine.inventory.next_probe(), None);
}

#[test]
fn newer_disk_does_not_take_a_link() {
    let mut machine = Machine::new();
    for (name, number, disk_sequence) in [("vdb", "254:16", "1"), ("vda", "254:0", "2")] {
        machine.attach(name, number, disk_sequence);
        machine.format(name, "my/data");
    }
    machine.run_probes(Instant::now());
    assert_eq!(machine.link_target("by-label/my\\x2fdata"), Some("../../vdb".into()));
}

#[test]
fn new_process_removes_what_belonged_to_a_removed_disk() {
    let mut machine = Machine::new();
    machine.attach("vda", "254:0", "1");
    machine.run_probes(Instant::now());
    assert!(machine.link_target("by-id/virtio-vda").is_some());
    fs::remove_dir_all(machine.path("sys/class/block/vda")).expect("removed");
    machine.inventory = Inventory::open(machine.root.path()).expect("an inventory");
    machine.inventory.refresh_all().expect("a scan");
    machine.inventory.publish();
    assert_eq!(machine.link_target("by-id/virtio-vda"), None);
    assert_eq!(machine.file_system_type("254:0"), None);
}
