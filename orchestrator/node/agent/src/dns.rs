//! Pod DNS configuration: generates `resolv.conf`, `hosts` and `hostname`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use podium_types::k8s::api::core::v1::{Pod, PodSpec};
use podium_types::stack_annotations::{DNS_NETWORKS, HOST_NAMES, HostNames, is_host_name};

use crate::container::annotations;

/// The kernel's hostname length limit, excluding the terminating NUL.
const HOSTNAME_BYTES_MAX: usize = 63;
/// The length limit of sethostname(2). A longer FQDN is rejected, because truncation would yield a different name.
const FULL_NAME_BYTES_MAX: usize = 64;
/// Maximum number of nameservers. Resolvers ignore any more (resolv.conf(5)).
const NAMESERVERS_MAX: usize = 3;
/// Limits on the number and total length of a pod's search domains, including those of the cluster and node.
const SEARCHES_MAX: usize = 32;
const SEARCHES_BYTES_MAX: usize = 2048;

/// A hostname that the kernel would reject.
#[derive(Debug, thiserror::Error)]
#[error(
    "spec.setHostnameAsFQDN: {name} has {} characters, but a hostname may have at most {}",
    name.len(),
    FULL_NAME_BYTES_MAX
)]
pub(crate) struct HostnameTooLong {
    name: String,
}

/// The contents of a `resolv.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Resolver {
    nameservers: Vec<String>,
    searches: Vec<String>,
    options: BTreeMap<String, Option<String>>,
}

impl Resolver {
    fn parse(text: &str) -> Self {
        let mut resolver = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => resolver.nameservers.extend(words.next().map(str::to_owned)),
                Some("search") => resolver.searches = words.map(str::to_owned).collect(),
                Some("options") => words.for_each(|word| resolver.set_option(word)),
                Some(_) | None => {}
            }
        }
        resolver
    }

    fn set_option(&mut self, option: &str) {
        match option.split_once(':') {
            Some((name, value)) => self.options.insert(name.to_owned(), Some(value.to_owned())),
            None => self.options.insert(option.to_owned(), None),
        };
    }

    /// Deduplicates nameservers and search domains, and truncates them to the limits.
    fn trim(&mut self) {
        for (list, most) in
            [(&mut self.nameservers, NAMESERVERS_MAX), (&mut self.searches, SEARCHES_MAX)]
        {
            let mut seen = BTreeSet::new();
            list.retain(|entry| seen.insert(entry.clone()));
            list.truncate(most);
        }
        while self.searches.join(" ").len() > SEARCHES_BYTES_MAX {
            self.searches.pop();
        }
    }

    fn print(&self) -> String {
        let mut text = String::new();
        if !self.searches.is_empty() {
            text.push_str(&format!("search {}\n", self.searches.join(" ")));
        }
        for nameserver in &self.nameservers {
            text.push_str(&format!("nameserver {nameserver}\n"));
        }
        if !self.options.is_empty() {
            let options: Vec<_> = self
                .options
                .iter()
                .map(|(name, value)| {
                    value.as_ref().map_or_else(|| name.clone(), |value| format!("{name}:{value}"))
                })
                .collect();
            text.push_str(&format!("options {}\n", options.join(" ")));
        }
        text
    }
}

/// Generates a pod's `resolv.conf` according to its DNS policy. `node_resolv_conf` is the text of the node's own file.
pub(crate) fn resolv_conf(
    pod: &Pod,
    cluster_dns: &[IpAddr],
    cluster_domain: &str,
    node_resolv_conf: &str,
) -> String {
    let spec = pod.spec.as_ref();
    let policy = spec.and_then(|spec| spec.dns_policy.as_deref()).unwrap_or("ClusterFirst");
    let host_network = spec.and_then(|spec| spec.host_network) == Some(true);
    let uses_cluster_dns = match policy {
        "ClusterFirst" => !host_network,
        "ClusterFirstWithHostNet" => true,
        _ => false,
    };
    let mut resolver =
        if policy == "None" { Resolver::default() } else { Resolver::parse(node_resolv_conf) };
    if uses_cluster_dns {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        // The networks precede `svc`, because a namespace of the same name would end the search of musl.
        let networks = annotations::find(pod, DNS_NETWORKS).unwrap_or_default().split(',');
        let networks = networks.filter(|network| is_host_name(network));
        let searches = std::iter::once(format!("{namespace}.svc."))
            .chain(networks.map(|network| format!("{network}.{namespace}.svc.")))
            .chain(["svc.".to_owned(), String::new()]);
        resolver.nameservers = cluster_dns.iter().map(ToString::to_string).collect();
        resolver.searches.splice(0..0, searches.map(|prefix| format!("{prefix}{cluster_domain}")));
        resolver.set_option("ndots:5");
    }
    if let Some(config) = spec.and_then(|spec| spec.dns_config.as_ref()) {
        resolver.nameservers.extend(config.nameservers.iter().flatten().cloned());
        resolver.searches.extend(config.searches.iter().flatten().cloned());
        for option in config.options.iter().flatten() {
            resolver.options.insert(option.name.clone().unwrap_or_default(), option.value.clone());
        }
    }
    resolver.trim();
    resolver.print()
}

/// The pod's hostname, and its domain if it has a subdomain (headless Service).
pub(crate) fn names(pod: &Pod, cluster_domain: &str) -> (String, Option<String>) {
    let spec = pod.spec.as_ref();
    let non_empty = |value: Option<&String>| value.filter(|value| !value.is_empty()).cloned();
    if let Some(name) = non_empty(spec.and_then(|spec| spec.hostname_override.as_ref())) {
        return (name, None);
    }
    if let Some(name) = annotations::hostname(pod) {
        return (name.to_owned(), None);
    }
    // A `hostNetwork` pod gets the node's hostname from the kernel.
    let host_network_spec = spec.filter(|spec| spec.host_network == Some(true));
    if let Some(node) = non_empty(host_network_spec.and_then(|spec| spec.node_name.as_ref())) {
        return (node, None);
    }
    let name = non_empty(spec.and_then(|spec| spec.hostname.as_ref()))
        .unwrap_or_else(|| shortened(pod.metadata.name.as_deref().unwrap_or_default()));
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let domain = non_empty(spec.and_then(|spec| spec.subdomain.as_ref()))
        .map(|subdomain| format!("{subdomain}.{namespace}.svc.{cluster_domain}"));
    (name, domain)
}

/// The hostname to set in the kernel.
pub(crate) fn hostname(pod: &Pod, cluster_domain: &str) -> String {
    let (name, domain) = names(pod, cluster_domain);
    let full = pod.spec.as_ref().and_then(|spec| spec.set_hostname_as_fqdn) == Some(true);
    match domain {
        Some(domain) if full => format!("{name}.{domain}"),
        Some(_) | None => name,
    }
}

/// Checks that the kernel accepts the pod's hostname.
pub(crate) fn check_hostname(pod: &Pod, cluster_domain: &str) -> Result<(), HostnameTooLong> {
    let name = hostname(pod, cluster_domain);
    if name.len() <= FULL_NAME_BYTES_MAX {
        return Ok(());
    }
    Err(HostnameTooLong { name })
}

/// Generates a pod's `/etc/hosts`. The first line matches the kubelet's, because applications and tests recognize the
/// file by it.
pub(crate) fn hosts(
    pod: &Pod,
    addresses: &[IpAddr],
    node_addresses: &[IpAddr],
    cluster_domain: &str,
) -> String {
    let on_host = pod.spec.as_ref().and_then(|spec| spec.host_network) == Some(true);
    let mut text = String::from(if on_host {
        "# Kubernetes-managed hosts file (host network).\n"
    } else {
        "# Kubernetes-managed hosts file.\n"
    });
    text.push_str(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
         fe00::\tip6-localnet\nfe00::\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n",
    );
    let (name, domain) = names(pod, cluster_domain);
    for address in addresses {
        match &domain {
            Some(domain) => text.push_str(&format!("{address}\t{name}.{domain}\t{name}\n")),
            None => text.push_str(&format!("{address}\t{name}\n")),
        }
    }
    let requested =
        annotations::find(pod, HOST_NAMES).and_then(|json| serde_json::from_str(json).ok());
    let HostNames { pod: pod_names, node: node_names } = requested.unwrap_or_default();
    for (names, addresses) in [(pod_names, addresses), (node_names, node_addresses)] {
        for name in names.iter().filter(|name| is_host_name(name)) {
            text.extend(addresses.iter().map(|address| format!("{address}\t{name}\n")));
        }
    }
    text.push_str(&aliases(pod.spec.as_ref()));
    text
}

fn aliases(spec: Option<&PodSpec>) -> String {
    let aliases = spec.and_then(|spec| spec.host_aliases.as_deref()).unwrap_or_default();
    if aliases.is_empty() {
        return String::new();
    }
    let mut text = String::from("\n# Entries added by HostAliases.\n");
    for alias in aliases {
        let names = alias.hostnames.as_deref().unwrap_or_default().join("\t");
        text.push_str(&format!("{}\t{names}\n", alias.ip));
    }
    text
}

/// Truncates a pod name to a valid hostname.
fn shortened(name: &str) -> String {
    let head: String = name.chars().take(HOSTNAME_BYTES_MAX).collect();
    head.trim_end_matches(['-', '.']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::{check_hostname, hostname, hosts, resolv_conf};
    use podium_types::k8s::api::core::v1::Pod;
    use serde_json::{Value, json};
    use std::net::IpAddr;

    const NODE: &str = "# by init\nnameserver 10.0.2.3\nsearch lan.example\noptions edns0\n";

    fn pod(spec: &Value) -> Pod {
        let mut spec = spec.clone();
        spec["containers"] = json!([]);
        serde_json::from_value(
            json!({"metadata": {"name": "web-0", "namespace": "shop"}, "spec": spec}),
        )
        .expect("a pod")
    }

    fn resolver(spec: &Value) -> String {
        let dns: Vec<IpAddr> = vec!["10.96.0.10".parse().expect("an address")];
        resolv_conf(&pod(spec), &dns, "cluster.local", NODE)
    }

    #[test]
    fn cluster_first_uses_cluster_dns_and_searches_the_namespace() {
        assert_eq!(
            resolver(&json!({})),
            "search shop.svc.cluster.local svc.cluster.local cluster.local lan.example\nnameserver 10.96.0.10\n\
             options edns0 ndots:5\n"
        );
    }

    #[test]
    fn default_policy_and_host_network_use_the_nodes_resolver() {
        let node = "search lan.example\nnameserver 10.0.2.3\noptions edns0\n";
        assert_eq!(resolver(&json!({"dnsPolicy": "Default"})), node);
        assert_eq!(resolver(&json!({"hostNetwork": true})), node);
        assert!(
            resolver(&json!({"hostNetwork": true, "dnsPolicy": "ClusterFirstWithHostNet"}))
                .contains("10.96.0.10")
        );
    }

    #[test]
    fn dns_policy_none_uses_only_dns_config() {
        let spec = json!({"dnsPolicy": "None", "dnsConfig": {"nameservers": ["1.1.1.1"], "searches": ["a.b"],
            "options": [{"name": "ndots", "value": "2"}, {"name": "rotate"}]}});
        assert_eq!(resolver(&spec), "search a.b\nnameserver 1.1.1.1\noptions ndots:2 rotate\n");
    }

    #[test]
    fn dns_config_is_deduplicated_and_truncated() {
        let searches: Vec<String> = (0..32).map(|number| format!("d{number}")).collect();
        let servers = ["10.96.0.10", "192.0.2.1", "192.0.2.2", "192.0.2.3"];
        let text = resolver(&json!({"dnsConfig": {"nameservers": servers, "searches": searches}}));
        let end =
            " d27\nnameserver 10.96.0.10\nnameserver 192.0.2.1\nnameserver 192.0.2.2\noptions";
        assert!(text.contains(end), "{text}");
    }

    #[test]
    fn host_network_pod_uses_the_node_hostname() {
        let pod = pod(&json!({"hostNetwork": true, "nodeName": "n1", "hostname": "web"}));
        assert_eq!(hostname(&pod, "cluster.local"), "n1");
    }

    #[test]
    fn annotations_add_search_domains_and_host_names_but_no_other_text() {
        let mut pod = pod(&json!({}));
        let names = json!({"pod": ["My_db", "a\n1.1.1.1 b"], "node": ["host.docker.internal"]});
        let annotations = json!({"podium.dev/dns-networks": "network-a,b c", "podium.dev/host-names": names.to_string()});
        pod.metadata.annotations = serde_json::from_value(annotations).expect("annotations");
        let searches = "search shop.svc.local network-a.shop.svc.local svc.local local\n";
        assert!(resolv_conf(&pod, &[], "local", "").starts_with(searches));
        let text = hosts(&pod, &[[10, 244, 0, 9].into()], &[[192, 0, 2, 1].into()], "local");
        assert!(
            text.ends_with("web-0\n10.244.0.9\tMy_db\n192.0.2.1\thost.docker.internal\n"),
            "{text}"
        );
    }

    #[test]
    fn overlong_fqdn_hostname_is_rejected() {
        let check = |letters: usize| {
            let spec = json!({"subdomain": "a".repeat(letters), "setHostnameAsFQDN": true});
            check_hostname(&pod(&spec), "cluster.local").map_err(|error| error.to_string())
        };
        assert_eq!(check(35), Ok(()));
        assert!(check(36).is_err_and(|why| why.contains("has 65 characters")));
    }

    #[test]
    fn hosts_file_includes_subdomain_and_aliases() {
        let spec = json!({"hostname": "web", "subdomain": "front",
            "hostAliases": [{"ip": "10.1.2.3", "hostnames": ["db", "db.lan"]}]});
        let addresses: Vec<IpAddr> = vec!["10.244.0.9".parse().expect("an address")];
        let text = hosts(&pod(&spec), &addresses, &[], "cluster.local");
        assert!(
            text.starts_with("# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n"),
            "{text}"
        );
        assert!(text.contains("10.244.0.9\tweb.front.shop.svc.cluster.local\tweb\n"), "{text}");
        assert!(
            text.ends_with("# Entries added by HostAliases.\n10.1.2.3\tdb\tdb.lan\n"),
            "{text}"
        );
    }

    #[test]
    fn hosts_file_header_marks_host_network() {
        let text = hosts(&pod(&json!({"hostNetwork": true})), &[], &[], "cluster.local");
        assert!(text.starts_with("# Kubernetes-managed hosts file (host network).\n"), "{text}");
    }

    #[test]
    fn hostname_is_pod_name_truncated_to_kernel_limit() {
        let mut long = pod(&json!({}));
        long.metadata.name = Some(format!("{}-{}", "a".repeat(62), "b".repeat(20)));
        assert_eq!(hostname(&long, "cluster.local"), "a".repeat(62));
        let spec = json!({"hostname": "web", "subdomain": "front", "setHostnameAsFQDN": true});
        assert_eq!(hostname(&pod(&spec), "cluster.local"), "web.front.shop.svc.cluster.local");
    }
}
