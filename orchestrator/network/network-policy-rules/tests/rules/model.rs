//! NetworkPolicy reference model: seeded random policies, evaluated according to the Kubernetes documentation. It uses
//! no Podium code, because it is the oracle for the compiled rules, and for tests in network namespaces and on
//! machines.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Value, json};

/// The ports that pods listen on.
pub(crate) const PORTS: [u16; 3] = [80, 81, 90];
pub(crate) const PROTOCOLS: [&str; 3] = ["TCP", "UDP", "SCTP"];
pub(crate) const NAMESPACES: [&str; 3] = ["one", "two", "three"];
/// Label keys.
pub(crate) const KEYS: [&str; 2] = ["app", "tier"];
const VALUES: [&str; 2] = ["a", "b"];
/// Port names, one per protocol.
const NAMES: [&str; 3] = ["web", "feed", "calls"];

type Labels = BTreeMap<&'static str, &'static str>;

/// A SplitMix64 random number generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, count: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % count as u64) as usize
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn some<T>(&mut self, most: usize, mut draw: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(most + 1)).map(|_| draw(self)).collect()
    }

    fn labels(&mut self) -> Labels {
        KEYS.into_iter().filter_map(|key| Some((key, *VALUES.get(self.below(3))?))).collect()
    }

    fn selector(&mut self) -> Selector {
        let operators = ["=", "In", "NotIn", "Exists", "DoesNotExist"];
        let count = self.pick(&[0, 0, 1, 1, 1, 2]);
        let first = self.below(2);
        Selector(
            (0..count)
                .map(|it| (KEYS[(first + it) % 2], self.pick(&operators), self.pick(&VALUES)))
                .collect(),
        )
    }

    fn peer(&mut self, addresses: &[IpAddr]) -> Peer {
        match self.below(5) {
            0 => Peer::Pods(None, Some(self.selector())),
            1 => Peer::Pods(Some(self.selector()), None),
            2 => Peer::Pods(Some(self.selector()), Some(self.selector())),
            _ => {
                let around = self.pick(addresses);
                let open = self.pick(&[0, 1, 8, 16, if around.is_ipv4() { 32 } else { 128 }]);
                let whole = Block(around, open);
                let except = self.some(2, |it| Block(it.pick(addresses), it.pick(&[0, 1, 8])));
                Peer::Block(
                    whole,
                    except.into_iter().filter(|it| it.1 < open && whole.has(it.0)).collect(),
                )
            }
        }
    }

    fn port(&mut self) -> (usize, Port) {
        let port = match self.below(5) {
            0 => Port::All,
            1 => Port::Named,
            2 => self.pick(&[Port::Range(80, 81), Port::Range(81, 90), Port::Range(82, 89)]),
            _ => Port::One(self.pick(&PORTS)),
        };
        (self.pick(&[0, 0, 1, 2]), port)
    }

    fn rules(&mut self, addresses: &[IpAddr]) -> Vec<Rule> {
        self.some(3, |it| Rule {
            peers: it.some(3, |it| it.peer(addresses)),
            ports: it.some(2, Self::port),
        })
    }
}

/// Key, operator and value of each requirement.
struct Selector(Vec<(&'static str, &'static str, &'static str)>);

impl Selector {
    fn has(&self, labels: &Labels) -> bool {
        self.0.iter().all(|(key, operator, value)| match *operator {
            "NotIn" => labels.get(key) != Some(value),
            "Exists" => labels.contains_key(key),
            "DoesNotExist" => !labels.contains_key(key),
            _ => labels.get(key) == Some(value),
        })
    }

    fn json(&self) -> Value {
        let (mut labels, mut expressions) = (Labels::new(), Vec::new());
        for (key, operator, value) in self.0.iter().copied() {
            match operator {
                "=" => drop(labels.insert(key, value)),
                "In" | "NotIn" => {
                    expressions.push(json!({"key": key, "operator": operator, "values": [value]}));
                }
                _ => expressions.push(json!({"key": key, "operator": operator})),
            }
        }
        json!({"matchLabels": labels, "matchExpressions": expressions})
    }
}

/// A CIDR block: an address and the number of host bits.
#[derive(Clone, Copy)]
struct Block(IpAddr, u32);

impl Block {
    fn prefix(self, address: IpAddr) -> u128 {
        let bits = match address {
            IpAddr::V4(address) => address.to_bits().into(),
            IpAddr::V6(address) => address.to_bits(),
        };
        bits.checked_shr(self.1).map_or(0, |high| high << self.1)
    }

    fn has(self, address: IpAddr) -> bool {
        address.is_ipv4() == self.0.is_ipv4() && self.prefix(address) == self.prefix(self.0)
    }

    fn text(self) -> String {
        match (self.0, self.prefix(self.0)) {
            (IpAddr::V4(_), first) => {
                format!("{}/{}", IpAddr::V4((first as u32).into()), 32 - self.1)
            }
            (IpAddr::V6(_), first) => format!("{}/{}", IpAddr::V6(first.into()), 128 - self.1),
        }
    }
}

enum Peer {
    /// A namespace selector and a pod selector.
    Pods(Option<Selector>, Option<Selector>),
    Block(Block, Vec<Block>),
}

#[derive(Clone, Copy)]
enum Port {
    All,
    One(u16),
    Range(u16, u16),
    Named,
}

struct Rule {
    peers: Vec<Peer>,
    /// Each port with its index into [`PROTOCOLS`].
    ports: Vec<(usize, Port)>,
}

impl Rule {
    fn json(&self, peers: &str) -> Value {
        let peer = |peer: &Peer| match peer {
            Peer::Block(whole, except) => {
                let except: Vec<_> = except.iter().map(|it| it.text()).collect();
                json!({"ipBlock": {"cidr": whole.text(), "except": except}})
            }
            Peer::Pods(namespaces, pods) => {
                let both = [("namespaceSelector", namespaces), ("podSelector", pods)];
                both.into_iter()
                    .filter_map(|(field, it)| Some((field, it.as_ref()?.json())))
                    .collect()
            }
        };
        let port = |(protocol, port): &(usize, Port)| {
            let mut written = match port {
                Port::All => json!({}),
                Port::One(port) => json!({"port": port}),
                Port::Range(first, last) => json!({"port": first, "endPort": last}),
                Port::Named => json!({"port": NAMES[*protocol]}),
            };
            written["protocol"] = PROTOCOLS[*protocol].into();
            written
        };
        json!({peers: self.peers.iter().map(peer).collect::<Value>(), "ports": self.ports.iter().map(port).collect::<Value>()})
    }
}

struct Policy {
    namespace: &'static str,
    pods: Selector,
    types: &'static [&'static str],
    /// The ingress rules. Ingress and egress rules are both serialized, regardless of `types`.
    ingress: Vec<Rule>,
    egress: Vec<Rule>,
}

/// The namespace of the pod with this number.
pub(crate) fn namespace_of(pod: usize) -> &'static str {
    NAMESPACES[[0, 0, 1, 0, 1, 2][pod % 6]]
}

/// A pod's container ports. The names map to different numbers in each pod, and some pods lack one.
pub(crate) fn ports_of(pod: usize) -> Value {
    let port = |it: usize| {
        Some(
            json!({"name": NAMES[it], "protocol": PROTOCOLS[it], "containerPort": named(pod, it)?}),
        )
    };
    (0..PROTOCOLS.len()).filter_map(port).collect()
}

fn named(pod: usize, protocol: usize) -> Option<u16> {
    PORTS.get((pod + protocol) % 4).copied()
}

/// A reference model of NetworkPolicy semantics, with random labels and policies for the test pods.
pub(crate) struct PolicyModel {
    pub(crate) namespaces: BTreeMap<&'static str, Labels>,
    pub(crate) pods: Vec<Labels>,
    addresses: Vec<Vec<IpAddr>>,
    /// The addresses of pods in a namespace without policies. Neither they nor their namespace have a label in
    /// [`KEYS`].
    pub(crate) system_pods: Vec<IpAddr>,
    policies: Vec<Policy>,
}

impl PolicyModel {
    /// Generates a model for pods with these addresses. IP blocks are chosen around those addresses and `others`.
    pub(crate) fn draw(seed: u64, addresses: &[Vec<IpAddr>], others: &[IpAddr]) -> Self {
        let mut rng = Rng(seed);
        let all = [&addresses.concat(), others].concat();
        let policy = |rng: &mut Rng| Policy {
            namespace: namespace_of(rng.below(6)),
            pods: rng.selector(),
            types: rng.pick::<&[&str]>(&[&["Ingress"], &["Egress"], &["Ingress", "Egress"]]),
            ingress: rng.rules(&all),
            egress: rng.rules(&all),
        };
        Self {
            namespaces: NAMESPACES.into_iter().map(|name| (name, rng.labels())).collect(),
            pods: addresses.iter().map(|_| rng.labels()).collect(),
            addresses: addresses.to_vec(),
            system_pods: Vec::new(),
            policies: (0..2 + rng.below(5)).map(|_| policy(&mut rng)).collect(),
        }
    }

    /// Returns the policies as API objects named `p0`, `p1`, ….
    pub(crate) fn policies(&self) -> Vec<Value> {
        let rules =
            |rules: &[Rule], peers| rules.iter().map(|it| it.json(peers)).collect::<Value>();
        let object = |(number, it): (usize, &Policy)| {
            json!({
                "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
                "metadata": {"namespace": it.namespace, "name": format!("p{number}")},
                "spec": {"podSelector": it.pods.json(), "policyTypes": it.types,
                    "ingress": rules(&it.ingress, "from"), "egress": rules(&it.egress, "to")},
            })
        };
        self.policies.iter().enumerate().map(object).collect()
    }

    /// Returns whether a connection is allowed. The protocol is an index into [`PROTOCOLS`].
    pub(crate) fn allows(
        &self,
        client: IpAddr,
        server: IpAddr,
        protocol: usize,
        port: u16,
    ) -> bool {
        let has_port = |(of, wanted): &(usize, Port)| {
            *of == protocol
                && match *wanted {
                    Port::All => true,
                    Port::One(number) => number == port,
                    Port::Range(first, last) => first <= port && port <= last,
                    Port::Named => {
                        self.pod_at(server).and_then(|it| named(it, protocol)) == Some(port)
                    }
                }
        };
        let lets = |own: IpAddr, other: IpAddr, kind: &str| {
            let Some(pod) = self.pod_at(own) else { return true };
            let is_for = |it: &&Policy| {
                it.namespace == namespace_of(pod)
                    && it.types.contains(&kind)
                    && it.pods.has(&self.pods[pod])
            };
            let policies: Vec<_> = self.policies.iter().filter(is_for).collect();
            let mut rules = policies
                .iter()
                .flat_map(|it| if kind == "Ingress" { &it.ingress } else { &it.egress });
            policies.is_empty()
                || rules.any(|rule| {
                    (rule.ports.is_empty() || rule.ports.iter().any(has_port))
                        && (rule.peers.is_empty()
                            || rule.peers.iter().any(|it| self.is(it, namespace_of(pod), other)))
                })
        };
        client == server || (lets(client, server, "Egress") && lets(server, client, "Ingress"))
    }

    fn is(&self, peer: &Peer, home: &str, address: IpAddr) -> bool {
        match peer {
            Peer::Block(whole, except) => {
                whole.has(address) && !except.iter().any(|it| it.has(address))
            }
            Peer::Pods(namespaces, pods) if self.system_pods.contains(&address) => {
                namespaces.is_some()
                    && namespaces.iter().chain(pods).all(|selector| selector.has(&Labels::new()))
            }
            Peer::Pods(namespaces, pods) => self.pod_at(address).is_some_and(|pod| {
                let namespace = namespace_of(pod);
                namespaces
                    .as_ref()
                    .map_or(namespace == home, |it| it.has(&self.namespaces[namespace]))
                    && pods.as_ref().is_none_or(|it| it.has(&self.pods[pod]))
            }),
        }
    }

    fn pod_at(&self, address: IpAddr) -> Option<usize> {
        self.addresses.iter().position(|it| it.contains(&address))
    }
}
