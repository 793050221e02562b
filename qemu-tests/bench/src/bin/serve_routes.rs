//! Standalone single-threaded gateway with 1,000 hosts for `make bench`: `serve_routes PLAIN_PORT SECURE_PORT BACKEND CHAIN KEY`.

use std::error::Error;
use std::net::Ipv4Addr;
use std::time::Duration;

use podium_gateway::table::{
    Action, Backend, Certificate, Condition, Port, Rule, Table, Target, TlsMode, VirtualHost,
};
use podium_gateway::{Options, Proxy, process};

fn main() -> Result<(), Box<dyn Error>> {
    process::build_runtime(1)?.block_on(serve())
}

async fn serve() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [plain, secure, endpoint, chain, key] = &arguments[..] else {
        return Err("usage: serve_routes PLAIN_PORT SECURE_PORT BACKEND CHAIN KEY".into());
    };
    let port = |tls_mode: TlsMode| {
        let hosts = (0..999).map(|number| format!("{number}.example.org"));
        let site = |host| (host, VirtualHost { tls_mode: tls_mode.clone(), rules: vec![0] });
        let sites = hosts.chain(["localhost".to_owned()]).map(site).collect();
        Port { is_secure: tls_mode != TlsMode::Plain, sites }
    };
    let backend = Some(Backend { name: "web".to_owned(), is_http2: false, tls: None });
    let targets = vec![Target { weight: 1, backend, filters: Vec::new() }];
    let doors = [(plain.parse()?, TlsMode::Plain), (secure.parse()?, TlsMode::Terminate(vec![0]))];
    let table = Table {
        ports: doors.map(|(number, tls_mode)| (number, port(tls_mode))).into(),
        rules: vec![Rule { conditions: vec![Condition::Prefix(String::new())], action: 0 }],
        actions: vec![Action { route: "bench".to_owned(), targets, ..Action::default() }],
        certificates: vec![Certificate { chain: std::fs::read(chain)?, key: std::fs::read(key)? }],
        ..Table::default()
    };
    let (address, second) = (Ipv4Addr::LOCALHOST.into(), Duration::from_secs(1));
    let proxy = Proxy::new(Options { address, connections: 4096, second });
    proxy.serve(table, &[("web".to_owned(), vec![endpoint.parse()?])].into());
    // The gateway has a thread for its control connection, and glibc and the kernel take more locks once there are two.
    tokio::task::spawn_blocking(|| {
        loop {
            std::thread::park();
        }
    });
    std::future::pending().await
}
