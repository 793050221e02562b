//! Tests of shared PID namespaces, user namespaces and image volumes.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use podium_shim_protocol::{ContainerConfig, Mount, paths};

use crate::support::{TestPod, wait_until};

/// The ID on the node that root maps to in a pod with a user namespace.
const ROOT: u32 = 3 << 16;

/// Runs a container that must succeed, and returns its standard output.
fn output(pod: &TestPod, config: ContainerConfig) -> String {
    let (record, finished) = pod.run_to_end(config);
    assert_eq!(record.code, 0, "{}{}", finished.stdout, finished.stderr);
    finished.stdout
}

#[test]
fn shared_pid_containers_signal_each_other_and_exit_separately() {
    for root in [None, Some(ROOT)] {
        let pod = TestPod::start_with(|it| (it.shared_pid, it.first_host_id) = (true, root));
        pod.run(pod.container("a", "sleep 600 & echo $$ > /dev/shm/a; echo up; wait"));
        pod.wait_for_log("a", "up");
        pod.run(pod.container("b", "kill -9 1; kill $(cat /dev/shm/a); exec cat /dev/ptmx"));
        assert_eq!(pod.wait_for_exit("a").signal, Some(15));
        // The orphan of the first is killed, and reaped.
        wait_until("only the second is left", || {
            pod.exec("b", "exec ps -o comm", "").stdout == "COMMAND\npause\ncat\nps\n"
        });
    }
}

#[test]
fn pause_process_gives_no_access_to_the_node() {
    let pod = TestPod::start_with(|it| it.shared_pid = true);
    let script = "set -e; cd /proc/1; ls root/ root/../.. cwd/; ls fd | wc -l; grep -E 'CapPrm|Seccomp:' status";
    let mut config = pod.container("a", script);
    config.security.capabilities.add = vec!["SYS_PTRACE".to_owned()];
    let expected = "cwd/:\n\nroot/:\n\nroot/../..:\n1\nCapPrm:\t0000000000000000\nSeccomp:\t2\n";
    assert_eq!(output(&pod, config), expected);
}

#[test]
fn shim_and_pause_process_exit_together() {
    let pod = TestPod::start_with(|it| it.shared_pid = true);
    pod.client().shutdown().unwrap();
    wait_until("no process is left", || !pod.group().is_populated());

    let pod = TestPod::start_with(|it| it.shared_pid = true);
    pod.run(pod.container("a", "sleep 600"));
    let shim = pod.client().status().unwrap().pid;
    let both = fs::read_to_string(pod.group().below("shim").path().join("cgroup.procs")).unwrap();
    let first = both.lines().map(|pid| pid.parse().unwrap()).find(|pid| *pid != shim).unwrap();
    kill(Pid::from_raw(first), Signal::SIGKILL).unwrap();
    wait_until("no process is left", || !pod.group().is_populated());
    assert!(paths::exit_record(pod.dir(), "a").exists());
}

#[test]
fn container_joins_target_pid_namespace_and_exits_with_it() {
    for root in [None, Some(ROOT)] {
        let pod = TestPod::start_with(|it| it.first_host_id = root);
        let beside = |id, script| ContainerConfig {
            pid_namespace_of: Some("a".to_owned()),
            ..pod.container(id, script)
        };
        pod.run(pod.container("a", "echo mine > /tmp/note; echo up; sleep 600"));
        pod.wait_for_log("a", "up");
        assert_eq!(output(&pod, beside("b", "cat /proc/1/root/tmp/note")), "mine\n");
        pod.run(beside("c", "sleep 600"));
        pod.client().kill("a").unwrap();
        assert_eq!((pod.wait_for_exit("c").code, pod.wait_for_exit("a").code), (137, 137));
        let refused = pod.client().create(beside("d", "true")).unwrap_err().to_string();
        assert!(refused.contains("is not running"), "{refused}");
    }
}

#[test]
fn user_namespace_root_owns_its_files_and_is_unprivileged() {
    let pod = TestPod::start_with(|it| {
        it.first_host_id = Some(ROOT);
        it.sysctls = vec![("kernel.shmmni".to_owned(), "77".to_owned())];
    });
    let volume = pod.dir().join("volume");
    fs::create_dir(&volume).unwrap();
    fs::set_permissions(&volume, fs::Permissions::from_mode(0o700)).unwrap();
    let mount = |destination: &str, read_only| Mount {
        source: volume.display().to_string(),
        destination: destination.to_owned(),
        read_only,
        ..Mount::default()
    };
    let mut config = pod.container("a", "sleep 600");
    config.mounts = vec![mount("/data", false), mount("/fixed", true)];
    config.working_dir = "/data/new".to_owned();
    config.security.privileged = true;
    let pid = pod.run(config);
    let script = "set -e; touch made /made; echo more >> /etc/layer; ip link set lo mtu 2000; hostname > /dev/stdout; \
                  stat -c %u:%g / . made /made /etc/layer /bin/busybox /dev/shm | sort -u; cat /proc/sys/kernel/shmmni; \
                  mount -o remount,bind,rw /fixed || echo fixed; mknod /tmp/kmsg c 1 11 || echo powerless";
    let seen = pod.exec("a", script, "");
    assert_eq!(seen.stdout, "web-0\n0:0\n77\nfixed\npowerless\n", "{}", seen.stderr);
    assert_eq!(fs::metadata(format!("/proc/{pid}")).unwrap().uid(), ROOT);
    assert_eq!(fs::metadata(volume.join("new/made")).unwrap().uid(), 0);
}

#[test]
fn user_namespace_maps_a_limited_id_range() {
    let pod = TestPod::start_with(|it| it.first_host_id = Some(ROOT));
    let mut config = pod.container("a", "id -G; tty; grep -E 'CapPrm|Seccomp:' /proc/1/status");
    config.run_as.image_user = "redis".to_owned();
    config.stdio.terminal = true;
    config.security.read_only_root = true;
    let expected = "1000 6\n/dev/pts/0\nCapPrm:\t0000000000000000\nSeccomp:\t2\n";
    assert_eq!(output(&pod, config).replace('\r', ""), expected);
    let mut config = pod.container("b", "true");
    config.run_as.uid = Some(70_000);
    let refused = pod.client().create(config).unwrap_err().to_string();
    assert!(refused.contains("below 65536, but uses 70000"), "{refused}");
}

#[test]
fn image_volume_is_read_only() {
    for root in [None, Some(ROOT)] {
        let pod = TestPod::start_with(|it| it.first_host_id = root);
        let script = "/all/bin/cat /all/etc/layer; ls /one; stat -c %u /one/layer; ! touch /all/x && ! touch /one/x";
        let mut config = pod.container("a", script);
        let mount = |destination: &str, layers: &[String], sub_path: &str| Mount {
            destination: destination.to_owned(),
            layers: layers.to_vec(),
            sub_path: sub_path.to_owned(),
            ..Mount::default()
        };
        config.mounts =
            vec![mount("/all", &config.layers, ""), mount("/one", &config.layers[..1], "etc")];
        assert_eq!(output(&pod, config), "top\nlayer\n0\n");
        pod.client().remove("a").unwrap();
        assert!(pod.dir().join("top/etc/layer").exists());
    }
}

#[test]
fn exec_has_the_namespaces_and_user_of_the_container_init_process() {
    for root in [None, Some(ROOT)] {
        let pod = TestPod::start_with(|it| it.first_host_id = root);
        let script = "for kind in /proc/$$/ns/*; do readlink $kind; done; id; env | sort; cd /proc/$$; \
                      cat cgroup oom_score_adj; grep -E '^(Cap|Seccomp|NoNew|Umask|[UG]id)' status; echo up";
        let mut config = pod.container("a", &format!("{script}; sleep 600"));
        config.run_as.image_user = "redis".to_owned();
        config.working_dir = "/work".to_owned();
        config.resources.oom_score_adj = Some(900);
        pod.run(config);
        pod.wait_for_log("a", "\nup\n");
        assert_eq!(pod.exec("a", script, "").stdout, pod.logged("a", "stdout"));
    }
}
