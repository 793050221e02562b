//! Standalone DNS server for `make bench`: `serve_dns ADDRESS:PORT < services`, with one line `NAME NAMESPACE ADDRESS` per Service.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;

use podium_dns::{DnsResolver, Port, Server, Service, ServiceKind, Zone};

// The same thread count as the node daemon.
#[tokio::main(worker_threads = 2)]
async fn main() -> Result<(), Box<dyn Error>> {
    let address: SocketAddr =
        std::env::args().nth(1).ok_or("missing argument ADDRESS:PORT")?.parse()?;
    let mut zone = Zone::new("cluster.local", &[address.ip()]);
    for line in std::io::stdin().lines() {
        let line = line?;
        let [name, namespace, address] = line.split(' ').collect::<Vec<_>>()[..] else {
            return Err(format!("not a service: {line}").into());
        };
        zone.replace(Service {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            kind: ServiceKind::Cluster(vec![address.parse()?]),
            ports: vec![Port { name: "web".to_owned(), protocol: "tcp", port: 80 }],
            backends: Vec::new(),
        });
    }
    zone.set_synced();
    Ok(Server::bind(&[address], DnsResolver::new(zone, Arc::default())).await?.run().await?)
}
