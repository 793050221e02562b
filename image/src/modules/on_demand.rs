//! The kernel modules that only add-ons use. The kernel requests them when it needs them.
//!
//! Any pod can cause such a request, so rarely used protocols (DCCP, RDS, TIPC, `AF_ALG`) and queueing disciplines are
//! left out. So are the IP tunnels that add an interface to every network namespace.

use podium_init::hardware::matches;

use super::{LoadStage, ModuleSpec};

/// Each group has globs on file names and a reason. A glob matches nothing where the kernel has the feature built in.
const GROUPS: &[(&str, &str)] = &[
    (
        "xt_* ipt_* ip6t_REJECT ip6t_rpfilter iptable_* ip6table_* nf_log_syslog nfnetlink_log nfnetlink_queue",
        "iptables",
    ),
    (
        "nft_compat nft_redir nft_tproxy nft_socket nft_fib_i* nft_reject_inet nft_limit nft_log nft_hash nft_queue",
        "nftables",
    ),
    ("ip_set_hash_ip ip_set_hash_net ip_set_hash_ipport ip_set_list_set", "ipset"),
    (
        "tun vhost_net br_netfilter macvlan ipvlan geneve ifb",
        "network interfaces of VPNs, nested containers and VMs",
    ),
    ("xfrm_user xfrm_interface esp4 esp6 authenc authencesn echainiv seqiv", "IPsec"),
    (
        "sch_ingress sch_htb sch_tbf sch_fq sch_fq_codel sch_netem sch_prio sch_sfq",
        "traffic control: queues",
    ),
    (
        "cls_bpf cls_u32 cls_fw cls_flower cls_matchall act_bpf act_gact act_mirred act_police",
        "traffic control: filters",
    ),
    ("tcp_diag udp_diag unix_diag", "socket statistics"),
    ("binfmt_misc", "builds for other architectures"),
    ("xfs cifs fuse nbd dm-crypt dm-thin-pool", "CSI drivers"),
    ("aes-ce-blk aes-ce-cipher aes-neon-bs ghash-ce", "accelerated ciphers of arm64"),
    (
        "aesni-intel cbc ccm cmac ctr ecb essiv gcm ghash-generic xts sha512_generic drbg jitterentropy_rng",
        "ciphers of dm-crypt, SMB and IPsec",
    ),
];

/// Returns the listed modules among the paths of a kernel package.
pub fn on_demand<'a>(
    paths: impl Iterator<Item = &'a String>,
) -> impl Iterator<Item = ModuleSpec<'a>> {
    paths.filter_map(|path| {
        let name = path.rsplit('/').next()?.strip_suffix(".ko.xz")?;
        let (_, reason) =
            GROUPS.iter().find(|(globs, _)| globs.split(' ').any(|glob| matches(glob, name)))?;
        Some(ModuleSpec { name, when: LoadStage::OnDemand, reason })
    })
}
