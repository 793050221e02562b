//! Proxy selection, and pulls through an HTTP proxy.

use podium_tls::Proxy;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::*;

#[test]
fn excluded_hosts_and_loopback_bypass_the_proxy() {
    for (except, host, is_proxied) in [
        ("", "a.test", true),
        ("", "localhost:5000", false),
        ("", "127.0.0.2", false),
        ("", "[::1]", false),
        ("a.test", "b.a.test:5000", false),
        ("a.test", "ba.test", true),
        ("x, .a.test", "b.a.test", false),
        ("*.a.test", "b.a.test", false),
        ("a.test:5000", "a.test:5000", false),
        ("a.test:5000", "a.test", true),
        ("192.0.2.0/25", "192.0.2.9:5000", false),
        ("192.0.2.0/25", "192.0.2.200", true),
        ("[2001:db8::1]:443", "[2001:db8::1]", false),
        ("*", "192.0.2.9", false),
    ] {
        let proxy = Proxy::new("http://proxy.test:3128", &[except.to_owned()]);
        let url = format!("https://{host}/v2/").parse().unwrap();
        assert_eq!(proxy.intercept(&url).is_some(), is_proxied, "{host} with {except:?}");
    }
}

/// Tunnels `registry.test` to `upstream` for the user `a:b`.
async fn serve(listener: TcpListener, upstream: std::net::SocketAddr) {
    while let Ok((client, _)) = listener.accept().await {
        tokio::spawn(async move {
            let (mut client, mut head) = (BufReader::new(client), String::new());
            while client.read_line(&mut head).await? > 2 {}
            if !head.starts_with("CONNECT registry.test:443 ") || !head.contains("Basic YTpi") {
                return client.write_all(b"HTTP/1.1 407 -\r\n\r\n").await;
            }
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
            copy_bidirectional(&mut client, &mut TcpStream::connect(upstream).await?)
                .await
                .map(drop)
        });
    }
}

#[tokio::test]
async fn pull_uses_the_proxy_and_names_it_when_it_fails() {
    let registry = TestRegistry::start().await;
    registry.publish("redis", "e2e", &redis());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, (_socket, closed)) = (listener.local_addr().unwrap(), server::closed_port());
    tokio::spawn(serve(listener, registry.address));
    let pull = async |url: String| {
        let mirror = Mirror { url: "https://registry.test".to_owned(), ..mirror(&registry) };
        let machine = Machine::with(|it| it.proxy = Proxy::new(&url, &[]), mirror);
        machine.pull("k8s.gcr.io/redis:e2e").await
    };
    pull(format!("http://a:b@{address}")).await.unwrap();
    for (address, cause) in [(address, "authorization required"), (closed, "refused")] {
        let error = refused(pull(format!("http://a:hush@{address}")).await);
        assert!(error.contains("proxy connection failed: ") && error.contains(cause), "{error}");
        assert!(!error.contains("hush"), "{error}");
    }
}
