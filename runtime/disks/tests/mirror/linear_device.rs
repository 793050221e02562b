//! The linear device above the array: the order of flushes and writes, and its life cycle.

use std::io::Write as _;

use podium_init::device_mapper::list_devices;
use podium_init::replicated_volumes::{ARRAY, GATE, LINEAR, named, stop_unused_arrays};

use super::trace::{Request, trace_requests};
use super::*;

const COMMITS: usize = 8;
const HEADER_SECTORS: u64 = MIB / 512;

fn read_attribute(directory: &Path, name: &str) -> String {
    fs::read_to_string(directory.join(name)).unwrap().trim().to_owned()
}

/// Lists the numbers of the devices below the error filters: the local origin and the NVMe namespace.
fn list_replica_devices() -> Vec<String> {
    let mapper = DeviceMapper::open().unwrap();
    let headers = list_devices(GATE).into_iter().filter(|name| name.ends_with("-header"));
    let numbers = headers.map(|name| mapper.status(&name).unwrap().unwrap().device);
    let replicas = numbers.flat_map(|number| list_lower_devices(&sysfs_directory(number)));
    replicas.map(|replica| read_attribute(&replica, "dev")).collect()
}

/// Makes ext4 commit its journal, and checks that each replica gets a flush directly before each commit block.
fn check_commit_order(folder: &Path) {
    let mut log = File::create(folder.join("log")).unwrap();
    let mut commit = || {
        log.write_all(&[1; 4096]).unwrap();
        log.sync_all().unwrap();
    };
    // The first write to a chunk makes md flush for its bitmap.
    commit();
    let requests = trace_requests(|| (0..COMMITS).for_each(|_| commit()));
    let volume = read_attribute(&sysfs_directory(fs::metadata(folder).unwrap().dev()), "dev");
    let commit_blocks: Vec<u64> = requests
        .iter()
        .filter(|request| request.device == volume && request.is_write_after_flush())
        .map(|request| HEADER_SECTORS + request.sector)
        .collect();
    assert!(commit_blocks.len() >= COMMITS, "{requests:?}");
    let replicas = list_replica_devices();
    assert_eq!(replicas.len(), 2);
    for replica in replicas {
        let received: Vec<&Request> = requests
            .iter()
            .filter(|request| request.device == replica)
            .filter(|request| request.is_flush() || request.flags.contains('W'))
            .filter(|request| request.is_flush() || request.sector >= HEADER_SECTORS)
            .collect();
        for sector in &commit_blocks {
            let index = received.iter().position(|request| request.sector == *sector).unwrap();
            assert!(received[index - 1].is_flush(), "sector {sector} of {replica}: {received:?}");
        }
    }
}

fn runtime_flag(machine: &Machine, name: &str) -> PathBuf {
    machine.folder.path().join("run").join(&machine.volume).join(name)
}

fn measure_device(device: &File) -> u64 {
    seek(device, SeekFrom::End(0)).unwrap()
}

#[test]
fn commit_block_reaches_each_replica_after_its_flush() {
    let [a, b] = machines(false);
    a.open(&[&b]);
    check_commit_order(&a.mirror().mount(&[]).unwrap());
}

#[test]
fn commit_block_on_a_block_volume_reaches_each_replica_after_its_flush() {
    let [a, b] = machines(true);
    a.open(&[&b]);
    let device = a.mirror().device().unwrap();
    ext4::make(&Path::new(TEMPLATES).join(VOLUMES[0].name), &device).unwrap();
    let folder = tempfile::tempdir().unwrap();
    mount(&device, folder.path(), "ext4", MountFlags::empty(), Some(c"noinit_itable")).unwrap();
    check_commit_order(folder.path());
    unmount(folder.path(), UnmountFlags::empty()).unwrap();
}

#[test]
fn open_block_device_grows_refuses_discards_and_prevents_closing() {
    let [a] = machines(true);
    a.open(&[]);
    let path = a.mirror().device().unwrap();
    let device = File::open(&path).unwrap();
    a.disks.grow(&a.volume, BYTES + MIB).unwrap();
    a.expand(BYTES + MIB);
    assert_eq!(measure_device(&device), BYTES + MIB);
    let directory = sysfs_directory(device.metadata().unwrap().rdev());
    assert_eq!(read_attribute(&directory, "queue/discard_max_bytes"), "0");
    assert_eq!(read_attribute(&directory, "queue/logical_block_size"), "4096");

    assert!(a.mirror().close().is_err());
    a.write(BYTES, 1);
    drop(device);
    a.mirror().close().unwrap();
    assert!(!path.exists() && list_devices(LINEAR).is_empty());
}

#[test]
fn expansion_that_was_interrupted_after_the_array_grew_extends_the_device() {
    let [a] = machines(true);
    a.open(&[]);
    let device = File::open(a.mirror().device().unwrap()).unwrap();
    a.disks.grow(&a.volume, BYTES + MIB).unwrap();
    a.expand(BYTES + MIB);
    let array = read_attribute(&a.md_attribute(".."), "dev");
    let short = Target { kind: "linear".into(), sectors: BYTES / 512, text: format!("{array} 0") };
    DeviceMapper::open().unwrap().replace(&list_devices(LINEAR)[0], &short).unwrap();
    fs::write(runtime_flag(&a, "expanding"), "").unwrap();
    fs::write(a.md_attribute("suspend_hi"), BYTES.to_string()).unwrap();
    let blocked = a.begin_to_write(0, 1);
    assert_eq!(measure_device(&device), BYTES);

    a.mirror().thaw().unwrap();
    blocked.join().unwrap().unwrap();
    assert_eq!(measure_device(&device), BYTES + MIB);
}

#[test]
fn interrupted_creation_of_the_device_is_completed() {
    let [a] = machines(true);
    a.open(&[]);
    a.write(0, 1);
    let name = list_devices(LINEAR).remove(0);
    let mapper = DeviceMapper::open().unwrap();
    mapper.remove(&name).unwrap();
    mapper.create_empty(&name).unwrap();
    assert_eq!(a.read(0), 1);
    fs::remove_file(a.mirror().device().unwrap()).unwrap();
    assert_eq!(a.read(0), 1);
}

#[test]
fn volume_that_was_mounted_on_the_array_stays_there_until_it_is_closed() {
    let [a] = machines(false);
    a.open(&[]);
    fs::remove_file(runtime_flag(&a, "linear")).unwrap();
    let folder = a.mirror().mount(&[]).unwrap();
    fs::write(folder.join("word"), "kept").unwrap();
    assert_eq!(a.mirror().mount(&[]).unwrap(), folder);
    a.disks.grow(&a.volume, 2 * BYTES).unwrap();
    a.expand(2 * BYTES);
    assert!(rustix::fs::statvfs(&folder).unwrap().f_blocks * 4096 > BYTES);
    assert!(list_devices(LINEAR).is_empty());

    a.mirror().close().unwrap();
    a.open(&[]);
    assert_eq!(fs::read(a.mirror().mount(&[]).unwrap().join("word")).unwrap(), b"kept");
    assert_eq!(list_devices(LINEAR).len(), 1);
}

#[test]
fn restart_does_not_wait_for_the_thaw_of_a_volume_whose_writes_are_held() {
    let [a, b] = machines(false);
    a.open(&[&b]);
    let marker = a.mirror().mount(&[]).unwrap().with_extension("frozen");
    a.mirror().freeze().unwrap();
    b.mirror().fence().unwrap();
    a.sees(&b, RaidMemberState::Held);
    let state = a.folder.path().join("state");
    let restart = thread::spawn(move || podium_disks::thaw_all(&state));
    wait_until("the restart", || restart.is_finished());
    restart.join().unwrap().unwrap();
    assert!(marker.exists());
    a.mirror().give_up(b.number).unwrap();
    wait_until("the thaw", || !marker.exists());
}

#[test]
fn shutdown_recognizes_the_mount_and_stops_the_array_once_it_is_unmounted() {
    let [a] = machines(false);
    a.open(&[]);
    let folder = a.mirror().mount(&[]).unwrap();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let line = mounts.lines().find(|line| line.contains(folder.to_str().unwrap())).unwrap();
    assert!(line.contains(&format!(" /dev/{ARRAY}")), "{line}");
    stop_unused_arrays();
    File::create(folder.join("file")).unwrap().sync_all().unwrap();

    unmount(&folder, UnmountFlags::FORCE | UnmountFlags::DETACH).unwrap();
    stop_unused_arrays();
    wait_until("the array's removal", || named(Path::new("/sys/block"), ARRAY).is_empty());
}

#[test]
fn array_and_remote_replica_have_no_file_under_their_kernel_name() {
    let [a, b] = machines(true);
    a.open(&[&b]);
    a.write(0, 1);
    let devices = Path::new("/sys/block");
    let layers = [named(devices, ARRAY), named(devices, "nvme")];
    assert!(layers.iter().all(|names| !names.is_empty()), "{layers:?}");
    for name in layers.concat() {
        assert!(!Path::new("/dev").join(&name).exists(), "{name}");
    }
    a.mirror().close().unwrap();
    assert_eq!(named(Path::new("/dev"), ARRAY), [""; 0]);
}
