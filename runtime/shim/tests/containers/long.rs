//! Pods in gVisor. These tests download Debian's `runsc`.

use std::io::Read as _;

use podium_shim_protocol::TerminalSize;

use crate::support::{TestPod, wait_until};

fn gvisor_pod() -> TestPod {
    let pod = TestPod::prepare(|_| {});
    pod.arrange(
        "apt-get -qq -o APT::Sandbox::User=root download runsc; dpkg-deb -x runsc*.deb handler
         mv handler/usr/bin/runsc handler/runtime; touch handler/arguments; ln -s $PWD/handler runtime; mkdir shared",
    );
    let output = pod.launch();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    pod
}

#[test]
fn gvisor_containers_share_a_sandbox_and_report_their_exits() {
    let pod = gvisor_pod();
    let mut server = pod.container("a.1", "trap 'exit 7' TERM; echo page >/www/index.html; busybox httpd -h /www; echo up; sleep 1000 & wait");
    server.mounts.push(pod.mount("shared", "/www"));
    pod.run(server);
    pod.wait_for_log("a.1", "up");
    assert!(pod.dir().join("shared/index.html").exists());

    let script = "busybox dmesg | grep -o -m1 gVisor; hostname; busybox wget -qO- 127.0.0.1; echo $$ >&2; exit 3";
    let (exit, output) = pod.run_to_end(pod.container("a.10", script));
    assert_eq!((exit.code, &*output.stdout, &*output.stderr), (3, "gVisor\nweb-0\npage\n", "1\n"));
    pod.client().remove("a.10").unwrap();

    let mut missing = pod.container("b", "");
    missing.args = vec!["absent".to_owned()];
    pod.client().create(missing).unwrap();
    let error = format!("{:?}", pod.client().start("b").unwrap_err());
    assert!(error.contains("absent"), "{error}");

    pod.client().signal("a.1", 15).unwrap();
    assert_eq!(pod.wait_for_exit("a.1").code, 7);
    let mut with_terminal = pod.container("c", "[ -t 0 ] && echo terminal; sleep 1000");
    with_terminal.stdio.terminal = true;
    pod.run(with_terminal);
    pod.wait_for_log("c", "terminal");
    pod.client().stop_pod().unwrap();
    assert_eq!(["b", "c"].map(|id| pod.wait_for_exit(id).code), [137; 2]);
}

#[test]
fn gvisor_exec_has_the_container_user_and_ends_with_its_client() {
    let pod = gvisor_pod();
    let mut config = pod.container("a", "sleep 1000");
    config.run_as.uid = Some(999);
    pod.run(config);
    let output = pod.exec("a", "cat; id -u; grep CapEff /proc/self/status; exit 4", "typed\n");
    assert_eq!(
        (output.exit.code, &*output.stdout),
        (4, "typed\n999\nCapEff:\t0000000000000000\n"),
        "{}",
        output.stderr
    );

    let args = ["sh", "-c", "stty size; exec sleep 2000"].map(str::to_owned).to_vec();
    let (exec, terminal) =
        pod.client().exec_terminal("a", args, TerminalSize { columns: 90, rows: 30 }).unwrap();
    let (mut terminal, mut size) = (std::fs::File::from(terminal), [0; 5]);
    terminal.read_exact(&mut size).unwrap();
    assert_eq!(&size, b"30 90");
    let is_running = || pod.exec("a", "ps", "").stdout.contains("sleep 2000");
    assert!(is_running());
    drop(exec);
    wait_until("the process to be killed", || !is_running());
}
