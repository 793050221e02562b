//! Tests of containers whose volumes get their initial content from the image.

use std::fs::{self, File};
use std::thread;

use podium_shim_protocol::{ContainerConfig, InitialContent, Population};

use crate::support::{TestPod, wait_until};

/// A container that prints the files of a volume, which is populated from `directory` of its image.
fn populated_container(pod: &TestPod, id: &str, directory: &str) -> ContainerConfig {
    pod.arrange("mkdir -p volume/data volume/.podium top/site; echo welcome >top/site/index");
    let mut config = pod.container(id, "cat /site/* || true");
    config.mounts = vec![pod.mount("volume/data", "/site")];
    config.populations = vec![Population {
        volume: "site".to_owned(),
        path: pod.dir().join("volume").display().to_string(),
        content: InitialContent::Image(directory.to_owned()),
    }];
    config
}

/// Locks the volume, as another pod's copy does.
fn lock_volume(pod: &TestPod) -> File {
    let lock = File::create(pod.dir().join("volume/.podium/lock")).unwrap();
    lock.lock().unwrap();
    lock
}

/// The shim's cgroup has the shim and its copiers.
fn wait_for_copiers(pod: &TestPod, count: usize) {
    let list = format!("/sys/fs/cgroup{}/shim/cgroup.procs", pod.config.cgroup);
    let count_processes = || fs::read_to_string(&list).unwrap().lines().count();
    wait_until("the number of copiers", || count_processes() == 1 + count);
}

#[test]
fn other_containers_run_during_a_copy_and_a_repeated_request_joins_it() {
    let pod = TestPod::start();
    let config = populated_container(&pod, "a", "/site");
    let lock = lock_volume(&pod);
    let [first, second] = [(); 2].map(|()| (pod.client(), config.clone()));
    let create = |(mut client, config): (podium_shim_protocol::client::Client, _)| {
        thread::spawn(move || client.create(config))
    };
    let first = create(first);
    wait_for_copiers(&pod, 1);
    assert_eq!(pod.output(pod.container("b", "echo meanwhile")), "meanwhile\n");

    let second = create(second);
    let error = first.join().unwrap().unwrap_err().to_string();
    assert!(error.contains("still being populated"), "{error}");
    wait_for_copiers(&pod, 1);
    drop(lock);
    second.join().unwrap().unwrap();
    pod.client().start("a").unwrap();
    pod.wait_for_exit("a");
    assert_eq!(pod.logged("a", "stdout"), "welcome\n");
}

#[test]
fn stopping_the_pod_ends_a_copy() {
    let pod = TestPod::start();
    let config = populated_container(&pod, "a", "/site");
    let _lock = lock_volume(&pod);
    let mut client = pod.client();
    let request = thread::spawn(move || client.create(config));
    wait_for_copiers(&pod, 1);
    pod.client().stop_pod().unwrap();
    let error = request.join().unwrap().unwrap_err().to_string();
    assert!(error.contains("the pod was stopped"), "{error}");
    wait_for_copiers(&pod, 0);
}

#[test]
fn failed_copy_names_its_volume() {
    let pod = TestPod::start();
    let mut config = populated_container(&pod, "a", "/site");
    config.populations[0].path.push_str("-missing");
    let error = pod.client().create(config).unwrap_err().to_string();
    assert!(error.contains("cannot populate volume \"site\": cannot open the volume"), "{error}");
}

#[test]
fn symlink_at_a_kernel_mount_does_not_copy_the_nodes_files() {
    let pod = TestPod::start();
    let config = populated_container(&pod, "a", "/sys/private");
    pod.arrange("mkdir -p node/private; echo secret >node/private/key; ln -s $PWD/node top/sys");
    assert_eq!(pod.output(config), "");
}
