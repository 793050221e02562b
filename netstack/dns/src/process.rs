//! The confined DNS process and its control protocol. It has no files and no capabilities, and keeps answering while
//! `node` restarts.
//!
//! Each connection from `node` sends the whole zone and then its changes. The previous zone is served until the new one
//! is complete.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use podium_limits::{Limit, MachineSize, sizing};
use podium_sandbox::{DNS_USER, Privileges, Sandbox, frame, service};
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};

use crate::{
    CustomNames, DnsResolver, Membership, Outcome, Server, Service, Source, Upstream, Upstreams,
    Zone,
};

/// The first argument of the process.
pub const ROLE: &str = "dns";
/// The limits that the process can reach.
pub static LIMITS: [&Limit; 2] = [&sizing::DNS_CONNECTIONS, &sizing::DNS_FORWARDED_QUERIES];

pub type ControlClient = service::Connection<Vec<Update>, Report>;

#[derive(Debug, Serialize, Deserialize)]
pub enum Update {
    Replace(Service),
    Remove {
        namespace: String,
        name: String,
    },
    /// See [`Zone::set_ranges`].
    Ranges(Vec<(IpAddr, u8)>),
    Upstreams(Upstreams),
    /// The earlier updates of this connection form a complete zone.
    Synced,
    Custom(CustomNames),
    /// See [`Zone::set_aliases`].
    Aliases {
        namespace: String,
        name: String,
        aliases: Vec<String>,
    },
    /// See [`Zone::set_membership`].
    Membership {
        namespace: String,
        network: String,
        membership: Option<Membership>,
    },
}

/// The statistics since the process started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub answers: Vec<(Source, Outcome, u64)>,
    pub upstreams: Vec<Upstream>,
    /// How often each of [`LIMITS`] was reached.
    pub limit_counts: [u64; 2],
}

/// Serves `domain` at `address` until a socket fails. Must be called before any other thread starts.
pub fn run(socket: &Path, domain: &str, address: SocketAddr) -> io::Result<()> {
    MachineSize::detect()?;
    // In a static executable, the generator of query IDs opens /dev/urandom at its first use, which must precede the
    // sandbox.
    let _ = hickory_resolver::proto::op::Message::query();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let resolver = DnsResolver::new(Zone::new(domain, &[address.ip()]), Arc::default());
        // The port is bound first, so that a second process cannot take the control socket from the one that serves.
        let server = Server::bind(&[address], resolver.clone()).await.map_err(io::Error::other)?;
        let listener = UnixListener::from_std(service::listen(socket)?)?;
        let privileges = Privileges::Network { user: DNS_USER, binds_low_ports: false };
        Sandbox {
            role: ROLE,
            privileges,
            mounts: Vec::new(),
            memory_bytes: sizing::DNS_BYTES.get(),
        }
        .enter()?;
        // The parent may have exited. Its successor finds the socket.
        let _ = service::report_ready();
        let control = async {
            loop {
                let (node, _) = listener.accept().await?;
                // The connection fails when `node` exits.
                let _ = serve_control(resolver.clone(), node).await;
            }
        };
        tokio::select! {
            result = server.run() => result.map_err(io::Error::other),
            result = control => result,
        }
    })
}

/// Applies updates until the connection closes.
pub async fn serve_control(resolver: DnsResolver, mut node: UnixStream) -> io::Result<()> {
    let mut session = Session::new(resolver);
    loop {
        let updates: Vec<Update> = frame::receive(&mut node, frame::REQUEST_BYTES_MAX).await?;
        for update in updates {
            session.apply(update);
            tokio::task::consume_budget().await;
        }
        let stats = session.resolver.stats();
        let report = Report {
            answers: stats.answers().collect(),
            upstreams: stats.upstreams(),
            limit_counts: LIMITS.map(Limit::times_reached),
        };
        frame::send(&mut node, &report).await?;
    }
}

struct Session {
    resolver: DnsResolver,
    /// What will replace a complete zone of an earlier connection.
    staged: Option<(Zone, Upstreams)>,
}

impl Session {
    fn new(resolver: DnsResolver) -> Self {
        let empty = resolver.zone().to_empty();
        if resolver.zone().is_synced() {
            return Self { resolver, staged: Some((empty, Upstreams::default())) };
        }
        *resolver.zone() = empty;
        Self { resolver, staged: None }
    }

    /// Applies an update to the staged zone if there is one, else to the served zone. `Synced` swaps the staged zone
    /// in.
    fn apply(&mut self, update: Update) {
        let mut served = self.resolver.zone();
        let zone = self.staged.as_mut().map_or(&mut *served, |(zone, _)| zone);
        match update {
            Update::Replace(service) => zone.replace(service),
            Update::Remove { namespace, name } => zone.remove(&namespace, &name),
            Update::Aliases { namespace, name, aliases } => {
                zone.set_aliases(&namespace, &name, &aliases);
            }
            Update::Membership { namespace, network, membership } => {
                zone.set_membership(&namespace, &network, membership);
            }
            Update::Custom(names) => zone.set_custom(names),
            Update::Ranges(ranges) => zone.set_ranges(ranges),
            Update::Upstreams(upstreams) => match &mut self.staged {
                Some((_, staged)) => *staged = upstreams,
                None => self.resolver.forward_to(&upstreams),
            },
            Update::Synced => {
                if let Some((zone, upstreams)) = self.staged.take() {
                    *served = zone;
                    self.resolver.forward_to(&upstreams);
                }
                served.set_synced();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ServiceKind;

    #[test]
    fn old_zone_is_served_until_the_new_one_is_complete() {
        let service = |name: &str| Service {
            namespace: "shop".into(),
            name: name.into(),
            kind: ServiceKind::External("example.org".into()),
            ports: Vec::new(),
            backends: Vec::new(),
        };
        let zone_with = |name| {
            let mut zone = Zone::new("cluster.local", &[]);
            zone.replace(service(name));
            zone.set_synced();
            zone
        };
        let resolver = DnsResolver::new(zone_with("old"), Arc::default());
        Session::new(resolver.clone()).apply(Update::Replace(service("abandoned")));
        let mut session = Session::new(resolver.clone());
        session.apply(Update::Replace(service("new")));
        assert_eq!(*resolver.zone(), zone_with("old"));
        session.apply(Update::Synced);
        assert_eq!(*resolver.zone(), zone_with("new"));
    }
}
