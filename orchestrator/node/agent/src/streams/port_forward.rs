//! Pod connections for `kubectl port-forward` and proxying. They originate inside the pod's network namespace and go to
//! its loopback address or pod IP, so a client can only reach what the pod can.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

/// Connect timeout. The local kernel accepts immediately unless the listener has stopped accepting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Connects to a port in a network namespace (`/proc/<pid>/ns/net`).
pub(crate) async fn connect(namespace: &Path, port: u16) -> io::Result<TcpStream> {
    let [v4, v6] = sockets(File::open(namespace)?).await?;
    let refused = match connect_to(v4?, Ipv4Addr::LOCALHOST.into(), port).await {
        Ok(stream) => return Ok(stream),
        Err(error) => error,
    };
    // Some servers bind `localhost` on IPv6 only. If that also fails, report the IPv4 error.
    let Ok(v6) = v6 else { return Err(refused) };
    connect_to(v6, Ipv6Addr::LOCALHOST.into(), port).await.map_err(|_| refused)
}

/// Connects to an address from inside the network namespace that owns it.
pub(crate) async fn connect_at(namespace: &Path, address: SocketAddr) -> io::Result<TcpStream> {
    let [v4, v6] = sockets(File::open(namespace)?).await?;
    let socket = if address.is_ipv4() { v4 } else { v6 };
    connect_to(socket?, address.ip(), address.port()).await
}

async fn connect_to(socket: TcpSocket, address: IpAddr, port: u16) -> io::Result<TcpStream> {
    let connected = socket.connect(SocketAddr::new(address, port));
    tokio::time::timeout(CONNECT_TIMEOUT, connected).await?
}

/// Creates an IPv4 and an IPv6 socket in a network namespace. A socket stays in the namespace where it was created, so
/// only creation needs a dedicated thread, which is not reused afterwards.
async fn sockets(namespace: File) -> io::Result<[io::Result<TcpSocket>; 2]> {
    let (made, sockets) = oneshot::channel();
    std::thread::Builder::new().name("pod-port".to_owned()).spawn(move || {
        let inside = move_into_link_name_space(
            std::os::fd::AsFd::as_fd(&namespace),
            Some(LinkNameSpaceType::Network),
        );
        let both = inside.map(|()| [TcpSocket::new_v4(), TcpSocket::new_v6()]);
        // The caller may have been cancelled.
        let _ = made.send(both.map_err(io::Error::from));
    })?;
    sockets.await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use nix::sched::{CloneFlags, unshare};
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn port_forward_connects_only_inside_the_pod_namespace() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        tokio::spawn(async move { while listener.accept().await.is_ok() {} });
        let mut stream = connect(Path::new("/proc/self/ns/net"), port).await.expect("here");
        assert_eq!(stream.read(&mut [0]).await.expect("an end"), 0);

        // A namespace lives as long as the thread that made it, or its file.
        let (sender, receiver) = oneshot::channel();
        let (leave, left) = std::sync::mpsc::channel::<()>();
        let thread = std::thread::spawn(move || {
            unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace (root is needed)");
            let path = format!("/proc/self/task/{}/ns/net", nix::unistd::gettid());
            sender.send(PathBuf::from(path)).expect("told");
            let _ = left.recv();
        });
        let elsewhere = receiver.await.expect("a namespace");
        connect(&elsewhere, port).await.expect_err("nobody listens there");
        drop(leave);
        thread.join().expect("no panic");
    }

    #[tokio::test]
    async fn connect_at_uses_only_the_given_address() {
        let listener = TcpListener::bind("127.0.0.2:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let here = Path::new("/proc/self/ns/net");
        connect_at(here, address).await.expect("it listens there");
        let elsewhere = SocketAddr::from(([127, 0, 0, 3], address.port()));
        let error = connect_at(here, elsewhere).await.expect_err("refused");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn closed_port_refuses_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("bound").port();
        drop(listener);
        let error = connect(Path::new("/proc/self/ns/net"), port).await.expect_err("refused");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
