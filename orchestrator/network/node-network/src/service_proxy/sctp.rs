//! On-demand loading of the SCTP kernel module. The kernel forwards SCTP without it, but pods need it for SCTP sockets. The module is
//! large, so it is loaded when a Service or a local pod first specifies the protocol.

use podium_init::protocol::Request;
use podium_node_common::init_client::ask;
use podium_uplink::informer::InformerEvent;

/// Loads the SCTP module on first use.
pub(super) struct Sctp {
    /// The JSON fragment that identifies stored pods bound to this node.
    bound_here: String,
    is_asked_for: bool,
}

impl Sctp {
    pub(super) fn new(node: &str) -> Self {
        Self { bound_here: format!("\"nodeName\":\"{node}\""), is_asked_for: false }
    }

    pub(super) fn notice_services(&mut self, news: &InformerEvent) {
        if !self.is_asked_for && any(news, names_it) {
            self.load();
        }
    }

    pub(super) fn notice_pods(&mut self, news: &InformerEvent) {
        if !self.is_asked_for && any(news, |pod| names_it(pod) && pod.contains(&self.bound_here)) {
            self.load();
        }
    }

    fn load(&mut self) {
        self.is_asked_for = true;
        tokio::spawn(async {
            if let Err(error) = ask(|init| init.call(&Request::LoadModule("sctp".to_owned()))).await
            {
                tracing::error!("cannot load the SCTP kernel module for pods: {error:#}");
            }
        });
    }
}

fn names_it(object: &str) -> bool {
    object.contains("\"protocol\":\"SCTP\"")
}

/// Searches the raw JSON without decoding it, because a voter sees every pod in the cluster.
fn any(news: &InformerEvent, is_meant: impl Fn(&str) -> bool) -> bool {
    let is_meant = |object: &[u8]| std::str::from_utf8(object).is_ok_and(&is_meant);
    match news {
        InformerEvent::All(records) => records.iter().any(|record| is_meant(&record.value)),
        InformerEvent::Changes(events) => {
            events.iter().filter_map(|it| it.record.as_ref()).any(|record| is_meant(&record.value))
        }
    }
}
