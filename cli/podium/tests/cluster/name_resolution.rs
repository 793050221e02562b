//! The static CLI must not use the host's NSS modules.

use std::io::Write as _;
use std::net::TcpListener;
use std::process::Command;

#[test]
fn names_resolve_without_the_modules_in_nsswitch_conf() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("nsswitch.conf"), "hosts: missing_module\n").unwrap();
    std::fs::write(directory.path().join("hosts"), "127.0.0.1 mirror.test\n").unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mirror = format!("http://mirror.test:{}/debian", listener.local_addr().unwrap().port());
    let (connected, connections) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = connected.send(());
            let _ = stream.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
        }
    });

    let script = r#"for file in *; do mount --bind $file /etc/$file; done; exec "$0" "$@""#;
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-ec", script, env!("CARGO_BIN_EXE_podium")])
        .args(["image", "pin", "--mirror", &mirror])
        .env("NO_PROXY", "*")
        .current_dir(&directory)
        .output()
        .unwrap();
    assert!(connections.try_recv().is_ok(), "{output:?}");
}
