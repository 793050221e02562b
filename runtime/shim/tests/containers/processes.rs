//! Tests of a container process's settings: user, environment, terminal and sysctls.

use podium_shim_protocol::User;

use crate::support::TestPod;

fn pairs(list: &[(&str, &str)]) -> Vec<(String, String)> {
    list.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn terminal_belongs_to_the_reported_user() {
    let pod = TestPod::start();
    let mut config = pod.container("a", "stat -c %u:%g $(tty) >/dev/stdout");
    config.stdio.terminal = true;
    config.run_as.image_user = "redis".to_owned();
    assert_eq!(pod.output(config).trim(), "999:5");
    let status = pod.client().status().unwrap();
    assert_eq!(status.containers[0].user, User { uid: 999, gid: 1000, groups: vec![6, 1000] });
}

#[test]
fn environment_keeps_its_order_and_takes_home_from_a_mounted_passwd() {
    let pod = TestPod::start();
    pod.arrange("echo me:x:4711:0::/mounted: >passwd; mkdir -p top/first/env; ln -s loop top/loop");
    let mut config = pod.container("a", "");
    config.args = vec!["env".to_owned()];
    config.env = pairs(&[("z.y", "a=b"), ("HOME", ""), ("PATH", "/first:/loop:bin"), ("A B", "")]);
    config.run_as.uid = Some(4711);
    config.mounts = vec![pod.mount("passwd", "/etc/passwd")];
    assert_eq!(
        pod.output(config),
        "HOSTNAME=web-0\nz.y=a=b\nPATH=/first:/loop:bin\nA B=\nHOME=/mounted\n"
    );
}

#[test]
fn invalid_process_setting_is_named() {
    let pod = TestPod::start();
    let error = |config| pod.client().create(config).unwrap_err().to_string();
    let mut config = pod.container("a", "true");
    config.working_dir = "/etc/group".to_owned();
    assert_eq!(
        error(config.clone()),
        "cannot create workingDir \"/etc/group\": Not a directory (os error 20)"
    );
    config.env = pairs(&[("KEY", "se\0cret")]);
    assert_eq!(error(config), "environment variable \"KEY\" contains a NUL byte");
    assert_eq!(error(pod.container("a", "\0")), "command and args: element 2 contains a NUL byte");
}

#[test]
fn sysctl_applies_to_an_interface_that_appears_after_the_sandbox() {
    let pod = TestPod::start_with(|config| {
        config.sysctls =
            pairs(&[("net.ipv4.conf.eth0/7.arp_ignore", "2"), ("net/core/somaxconn", "77")]);
    });
    let config =
        pod.container("a", "cd /proc/sys/net; cat ipv4/conf/eth0.7/arp_ignore core/somaxconn");
    let error = pod.client().create(config.clone()).unwrap_err().to_string();
    assert!(error.contains("eth0/7.arp_ignore to \"2\": No such file"), "{error}");
    let shim = pod.client().status().unwrap().pid;
    pod.arrange(&format!("nsenter -t {shim} -n busybox ip link set lo down name eth0.7"));
    assert_eq!(pod.output(config), "2\n77\n");
}
