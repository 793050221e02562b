//! Tests of mount points, read-only mounts and anonymous volumes.

use std::fs;

use podium_shim_protocol::Mount;

use crate::support::TestPod;

/// Runs a test with the node's users and in a user namespace.
fn with_each_user_mode(test: impl Fn(&TestPod)) {
    for first_host_id in [None, Some(1 << 30)] {
        let pod = TestPod::start_with(|config| config.first_host_id = first_host_id);
        pod.arrange("chmod 755 .");
        test(&pod);
    }
}

#[test]
fn mounts_nest_in_a_read_only_volume() {
    with_each_user_mode(|pod| {
        pod.arrange("mkdir outer inner top/var; echo key >inner/key; ln -s ../run top/var/run");
        let mut config =
            pod.container("a", "cd /run/secrets; cat a/b/key c/file token/key && ! touch new");
        config.mounts = vec![
            pod.mount("inner", "/run/secrets/a/b"),
            pod.mount("inner/key", "/run/secrets/c/file"),
            pod.mount("inner", "/var/run/secrets/token/"),
            Mount {
                read_only: true,
                allow_mount_points: true,
                ..pod.mount("outer", "/run/secrets")
            },
        ];
        assert_eq!(pod.output(config), "key\n".repeat(3));
    });
}

#[test]
fn dangling_symlinks_get_their_targets_created() {
    with_each_user_mode(|pod| {
        pod.arrange(
            "mkdir run data; echo x >data/x; ln -s /from/volume run/link; cd top
             ln -s /usr/share/zoneinfo/UTC etc/localtime; ln -s ../run/resolve/stub etc/resolv.conf
             ln -s second first; ln -s ../../../srv/data second; ln -s /run/work cwd",
        );
        let mut config = pod.container(
            "a",
            "cat /etc/localtime /etc/resolv.conf /srv/data/x /from/volume/x; pwd -P",
        );
        config.mounts = vec![
            pod.mount("data/x", "/etc/localtime"),
            pod.mount("data/x", "/etc/resolv.conf"),
            pod.mount("data", "/first"),
            pod.mount("data", "/run/link"),
            pod.mount("run", "/run"),
        ];
        config.working_dir = "/cwd".to_owned();
        config.security.read_only_root = true;
        assert_eq!(pod.output(config), "x\nx\nx\nx\n/run/work\n");
    });
}

#[test]
fn image_needs_no_etc_and_no_kernel_directories() {
    let pod = TestPod::start();
    pod.arrange(
        r#"rm -r top/etc image/etc image/dev image/proc image/sys; mkdir -p outside "top$PWD/outside"
           echo x >hosts; ln -s "$PWD/outside" top/dev; touch top/proc"#,
    );
    let mut config = pod.container("a", "cat /etc/hosts /dev/null && test -d /proc/1");
    config.mounts = vec![pod.mount("hosts", "/etc/hosts")];
    assert_eq!(pod.output(config), "x\n");
    assert_eq!(fs::read_dir(pod.dir().join("outside")).unwrap().count(), 0);
}

#[test]
fn volume_replaces_a_device_node() {
    let pod = TestPod::start();
    pod.arrange("echo x >file");
    for (id, privileged) in [("plain", false), ("privileged", true)] {
        let mut config = pod.container(id, "stat -Lc %s /dev/random /dev/kmsg /dev/stderr");
        config.mounts =
            ["/dev/random", "/dev/kmsg", "/dev/stderr"].map(|path| pod.mount("file", path)).into();
        config.security.privileged = privileged;
        config.run_as.uid = Some(1000);
        assert_eq!(pod.output(config), "2\n2\n2\n");
    }
}

#[test]
fn recursive_read_only_covers_submounts() {
    let pod = TestPod::prepare(|_| {});
    pod.arrange("mkdir -p data/sub; mount -t tmpfs tmpfs data/sub");
    assert!(pod.launch().status.success());
    let mut config =
        pod.container("a", "touch /plain/sub/a /plain/b /recursive/sub/c 2>&1; ls /plain/sub");
    config.mounts = vec![
        Mount { read_only: true, ..pod.mount("data", "/plain") },
        Mount { read_only: true, recursive_read_only: true, ..pod.mount("data", "/recursive") },
    ];
    assert_eq!(
        pod.output(config),
        "touch: /plain/b: Read-only file system\ntouch: /recursive/sub/c: Read-only file system\na\n"
    );
    pod.arrange("touch data/sub/d; umount data/sub");
}

#[test]
fn mount_failure_names_the_path_and_the_errno() {
    let pod = TestPod::start();
    pod.arrange("mkdir dir host; touch file; ln -s loop top/loop; ln -s / top/up");
    for (source, destination, errno) in [
        ("dir", "/etc/group", "Not a directory"),
        ("dir", "/etc/group/below", "Not a directory"),
        ("file", "/tmp", "Is a directory"),
        ("dir", "/loop", "(os error 40)"),
        ("dir", "/up", "Invalid argument"),
        ("missing", "/data", "No such file or directory"),
        ("dir", "/host/new", "Read-only file system"),
        // libcontainer meets these.
        ("dir", "/sys/new", "Read-only file system"),
        ("file", "/proc/new", "No such file or directory"),
        ("file", "/sys/kernel", "(os error "),
    ] {
        let mut config = pod.container("a", "true");
        config.mounts = vec![
            Mount { read_only: true, ..pod.mount("host", "/host") },
            pod.mount(source, destination),
        ];
        let error = pod.client().create(config).unwrap_err().to_string();
        assert!(error.contains(&format!("{destination:?}")) && error.contains(errno), "{error}");
    }
    assert_eq!(fs::read_dir(pod.dir().join("host")).unwrap().count(), 0);
}

#[test]
fn anonymous_volume_is_a_writable_copy_of_the_images_directory() {
    with_each_user_mode(|pod| {
        pod.arrange(
            "cd top; mkdir -m 2750 data; ln -s data link; cd data; echo seed >seed; ln seed hard
             ln -s seed soft; mkfifo fifo; chown -hR 999:6 .; chmod 4711 seed; touch -d @1000 seed",
        );
        let script = "set -e; cd /data; touch new; cat soft; test -p fifo; stat -c '%u:%g %a' . inner /absent
                      stat -c '%h %a %Y' hard; grep -c ' /absent ' /proc/mounts; ! touch /new";
        let mut config = pod.container("a", script);
        config.anonymous_volumes =
            ["/link/", "/data/inner", "absent", "/", "/etc/group", "/sys/fs/cgroup"]
                .map(str::to_owned)
                .into();
        config.security.read_only_root = true;
        config.run_as.uid = Some(999);
        assert_eq!(pod.output(config), "seed\n999:6 2750\n0:6 2755\n0:0 755\n2 4711 1000\n1\n");
    });
}

#[test]
fn anonymous_volume_never_hides_a_pod_volume() {
    let pod = TestPod::start();
    pod.arrange("mkdir -p claim/data; echo kept >claim/data/x");
    let mut config = pod.container("a", "cat /same/data/x /outer/data/x /var/inner/data/x");
    config.anonymous_volumes = ["/same/", "/outer/data", "/var"].map(str::to_owned).into();
    config.mounts = ["/same", "/outer", "/var/inner"].map(|path| pod.mount("claim", path)).into();
    assert_eq!(pod.output(config), "kept\n".repeat(3));
}
