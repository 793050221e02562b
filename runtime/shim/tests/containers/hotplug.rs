//! Devices that change while a container runs. `/dev/full` stands for a device that every filter allows, and an
//! unassigned number for one that it does not: opening that fails with ENXIO if the filter allows it, and with EPERM
//! otherwise.

use std::fs;

use podium_shim_protocol::{CharDevice, ContainerConfig};

use crate::support::TestPod;

/// Reserved for local use in the kernel's devices.txt.
const UNASSIGNED_MAJOR: u32 = 60;
const ALLOWED: &str = "No such device or address";
const DENIED: &str = "Operation not permitted";

fn build_device(path: &str, minor: u32) -> CharDevice {
    CharDevice { path: path.to_owned(), major: UNASSIGNED_MAJOR, minor }
}

fn start(pod: &TestPod, config: ContainerConfig, devices: Vec<CharDevice>) {
    let mut client = pod.client();
    client.create(config).unwrap();
    client.set_devices("a", devices).unwrap();
    client.start("a").unwrap();
    pod.wait_for_log("a", "up");
}

#[track_caller]
fn assert_open_fails(pod: &TestPod, path: &str, reason: &str) {
    let stderr = pod.exec("a", &format!("head -c 0 {path}"), "").stderr;
    assert!(stderr.contains(reason), "{path}: {stderr}");
}

#[test]
fn non_root_container_follows_its_devices() {
    let pod = TestPod::start();
    let mut config = pod.container("a", "echo up; sleep 600");
    config.run_as.image_user = "redis".to_owned();
    config.security.read_only_root = true;
    let full = CharDevice { path: "/dev/stick".to_owned(), major: 1, minor: 7 };
    start(&pod, config, vec![full, build_device("/dev/bus/usb/001/002", 2)]);
    assert_eq!(pod.exec("a", "head -c 3 /dev/stick | wc -c", "").stdout, "3\n");
    assert_open_fails(&pod, "/dev/bus/usb/001/002", ALLOWED);
    pod.client().set_devices("a", vec![build_device("/dev/stick", 3)]).unwrap();
    assert_open_fails(&pod, "/dev/stick", ALLOWED);
    assert_open_fails(&pod, "/dev/bus/usb/001/002", "No such file");
    assert_eq!(pod.exec("a", "head -c 3 /dev/zero | wc -c", "").stdout, "3\n");
}

#[test]
fn removed_device_cannot_be_opened_through_another_node() {
    let pod = TestPod::start();
    let script = format!("mknod /dev/copy c {UNASSIGNED_MAJOR} 0; echo up; sleep 600");
    start(&pod, pod.container("a", &script), vec![build_device("/dev/stick", 0)]);
    assert_open_fails(&pod, "/dev/copy", ALLOWED);
    // A cgroup can have 64 filters, so the old ones must be detached.
    for minor in 1..100 {
        pod.client().set_devices("a", vec![build_device("/dev/stick", minor)]).unwrap();
    }
    assert_open_fails(&pod, "/dev/copy", DENIED);
    assert_open_fails(&pod, "/dev/stick", ALLOWED);
}

#[test]
fn nodes_are_created_in_no_volume_and_through_no_symlink() {
    let pod = TestPod::start();
    pod.arrange("mkdir volume; echo data > volume/card0");
    let mut config = pod.container("a", "busybox ln -s /data /dev/bus; echo up; sleep 600");
    config.mounts = vec![pod.mount("volume", "/dev/dri"), pod.mount("volume", "/data")];
    start(&pod, config, vec![build_device("/dev/dri/card0", 0)]);
    for path in ["/dev/bus/card0", "/dev/../data/card0", "/data/card0"] {
        let devices = vec![build_device(path, 1), build_device("/dev/stick", 2)];
        let error = pod.client().set_devices("a", devices).unwrap_err();
        assert!(format!("{error:?}").contains(path), "{error:?}");
        assert_open_fails(&pod, "/dev/stick", ALLOWED);
    }
    assert_eq!(fs::read_to_string(pod.dir().join("volume/card0")).unwrap(), "data\n");
}

#[test]
fn volume_at_dev_is_left_unchanged() {
    let pod = TestPod::start();
    pod.arrange(&format!("mkdir volume; mknod volume/own c {UNASSIGNED_MAJOR} 1"));
    let mut config = pod.container("a", "echo up; sleep 600");
    config.mounts = vec![pod.mount("volume", "/dev")];
    start(&pod, config, vec![build_device("/dev/own", 0)]);
    assert_open_fails(&pod, "/dev/own", DENIED);
    pod.client().set_devices("a", vec![build_device("/dev/second", 1)]).unwrap();
    assert_open_fails(&pod, "/dev/own", ALLOWED);
    assert_eq!(fs::read_dir(pod.dir().join("volume")).unwrap().count(), 1);
}
