//! Which kernel modules the image carries, and why. Their dependencies come along by themselves.
//!
//! Debian's kernel builds nearly everything as a module, and there is no modprobe to answer the kernel's own requests
//! (`kernel.modprobe` is empty). So hardware is loaded when its uevent names it, and what the kernel would ask for by
//! name is loaded by `init` before anybody can need it.

/// When `init` loads a module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoadStage {
    /// When a device's modalias matches.
    Hardware,
    /// On every boot, before the machine config is read.
    Early,
    /// On every boot, before `node` starts.
    Data,
    /// On every boot, while `node` starts: nothing that a single machine needs.
    Late,
    /// When an EFI system partition is to be mounted.
    Esp,
    /// On every boot, before all others.
    Guard,
    /// If there is no watchdog then.
    SoftGuard,
    /// When variables of the firmware are to be read or written.
    Variables,
    /// When a CD, or what is like one, is to be mounted.
    Medium,
    /// When STATE is encrypted.
    Encryption,
    /// When the node or `machine.modules` names it. Until then it lies compressed in memory.
    Asked,
}

impl LoadStage {
    /// The word in the module index.
    pub fn word(self) -> &'static str {
        match self {
            Self::Hardware => "hardware",
            Self::Early => "early",
            Self::Data => "data",
            Self::Late => "late",
            Self::Esp => "esp",
            Self::Guard => "guard",
            Self::SoftGuard => "softguard",
            Self::Variables => "variables",
            Self::Medium => "medium",
            Self::Encryption => "encryption",
            Self::Asked => "asked",
        }
    }
}

/// A module, when it is loaded, and why it is here.
#[derive(Clone, Copy, Debug)]
pub struct ModuleSpec<'a> {
    /// The kernel's name for it.
    pub name: &'a str,
    /// When it is loaded.
    pub when: LoadStage,
    /// Why.
    pub reason: &'static str,
}

pub(super) const fn wanted<'a>(
    name: &'a str,
    when: LoadStage,
    reason: &'static str,
) -> ModuleSpec<'a> {
    ModuleSpec { name, when, reason }
}

/// What every image has.
pub const WANTED: &[ModuleSpec] = &[
    // What resets a machine that hangs, and then what keeps its last words: firmware may hang, too.
    wanted("i6300esb", LoadStage::Guard, "watchdog of QEMU"),
    wanted("wdat_wdt", LoadStage::Guard, "watchdog of servers, as ACPI describes it"),
    wanted(
        "efi-pstore",
        LoadStage::Early,
        "what the kernel said before a panic, in the firmware's memory",
    ),
    wanted("softdog", LoadStage::SoftGuard, "watchdog of machines without one"),
    wanted(
        "efivarfs",
        LoadStage::Variables,
        "requested by mount: which version the boot manager starts next",
    ),
    // Machines of QEMU and KVM.
    wanted("virtio_blk", LoadStage::Hardware, "disks of QEMU and KVM"),
    wanted("virtio_scsi", LoadStage::Hardware, "disks of QEMU and KVM, Google Cloud"),
    wanted("virtio_net", LoadStage::Hardware, "links of QEMU and KVM"),
    wanted("virtio-rng", LoadStage::Hardware, "entropy of the host"),
    wanted("virtio_balloon", LoadStage::Hardware, "memory that the host asks back"),
    wanted("ptp_kvm", LoadStage::Hardware, "the host's clock"),
    // Other hypervisors and clouds.
    wanted("ena", LoadStage::Hardware, "links of AWS"),
    wanted("gve", LoadStage::Hardware, "links of Google Cloud"),
    wanted("ixgbevf", LoadStage::Hardware, "links of older AWS machines"),
    wanted("vmxnet3", LoadStage::Hardware, "links of VMware"),
    wanted("vmw_pvscsi", LoadStage::Hardware, "disks of VMware"),
    wanted("hv_vmbus", LoadStage::Hardware, "the bus of Hyper-V and Azure"),
    wanted("hv_netvsc", LoadStage::Hardware, "links of Hyper-V"),
    wanted("hv_storvsc", LoadStage::Hardware, "disks of Hyper-V"),
    wanted("xen-blkfront", LoadStage::Hardware, "disks of Xen"),
    wanted("xen-netfront", LoadStage::Hardware, "links of Xen"),
    // Disks in general; NVMe is built in.
    wanted("ahci", LoadStage::Hardware, "SATA disks"),
    wanted("sd_mod", LoadStage::Hardware, "SCSI and SATA disks"),
    wanted("sr_mod", LoadStage::Hardware, "CDs: the installation medium, and NoCloud"),
    // The power button, which is also how a hypervisor asks for power-off.
    wanted("button", LoadStage::Hardware, "the ACPI power button"),
    wanted(
        "evdev",
        LoadStage::Early,
        "no modalias: makes the power button readable as /dev/input/event*",
    ),
    wanted(
        "qemu_fw_cfg",
        LoadStage::Early,
        "the machine config of a hypervisor; its ACPI id appears late, so it is not awaited",
    ),
    // What the kernel would request by itself. Containers:
    wanted("overlay", LoadStage::Data, "requested by mount: container root file systems"),
    // links:
    wanted("veth", LoadStage::Data, "requested by rtnetlink: a pod's link"),
    wanted("bridge", LoadStage::Data, "requested by rtnetlink: pods of a node"),
    wanted("dummy", LoadStage::Data, "requested by rtnetlink: holds the DNS address"),
    wanted("vxlan", LoadStage::Late, "requested by rtnetlink: cluster.overlay vxlan"),
    wanted("wireguard", LoadStage::Late, "requested by rtnetlink: cluster.overlay wireguard"),
    // nftables: the subsystem, chain types, expressions.
    wanted("nf_tables", LoadStage::Data, "requested by nfnetlink"),
    wanted("nfnetlink", LoadStage::Data, "requested by sockets of the netfilter family"),
    wanted("nf_conntrack", LoadStage::Data, "connection tracking"),
    wanted("nf_conntrack_netlink", LoadStage::Data, "reading and deleting connections"),
    wanted("nft_chain_nat", LoadStage::Data, "requested by nat chains"),
    wanted("nft_ct", LoadStage::Data, "requested by the expressions ct and notrack"),
    wanted("nft_nat", LoadStage::Data, "requested by the expression nat"),
    wanted("nft_masq", LoadStage::Data, "requested by the expression masq"),
    wanted(
        "nft_numgen",
        LoadStage::Data,
        "requested by the expression numgen: choosing an endpoint",
    ),
    wanted(
        "nft_reject_ipv4",
        LoadStage::Data,
        "requested by the expression reject: Services without endpoints",
    ),
    wanted("nft_reject_ipv6", LoadStage::Data, "the same in IPv6"),
    wanted("sctp", LoadStage::Asked, "requested by sockets of pods that speak SCTP"),
    // Volumes: of our own drivers, and of drivers in pods.
    wanted("loop", LoadStage::Asked, "volumes of the class local"),
    wanted("raid1", LoadStage::Asked, "volumes of the class replicated: the mirror"),
    wanted("dm-multipath", LoadStage::Asked, "their gates"),
    wanted("dm-round-robin", LoadStage::Asked, "requested by those"),
    wanted("nvme-tcp", LoadStage::Asked, "the way to their copies on other machines"),
    wanted("nvmet-tcp", LoadStage::Asked, "its other end"),
    wanted("nfsv4", LoadStage::Asked, "requested by mount: NFS 4.0 to 4.2"),
    wanted("nfsv3", LoadStage::Asked, "requested by mount: NFS 3"),
    wanted("iscsi_tcp", LoadStage::Asked, "disks over iSCSI"),
    wanted("rbd", LoadStage::Asked, "disks of Ceph"),
    wanted("ceph", LoadStage::Asked, "requested by mount: CephFS"),
    // File systems and what they request.
    wanted("vfat", LoadStage::Esp, "requested by mount: the EFI system partition"),
    wanted("isofs", LoadStage::Medium, "requested by mount: the installation medium, and NoCloud"),
    wanted("nls_cp437", LoadStage::Esp, "requested by vfat: short names"),
    wanted("nls_ascii", LoadStage::Esp, "requested by vfat: Debian's default character set"),
    wanted("nls_utf8", LoadStage::Esp, "requested by vfat: the kernel's default character set"),
];

/// Buses whose devices `init` looks at; aliases of other kinds (file systems, expressions) stand in [`WANTED`] by name.
pub const BUSES: &[&str] = &["pci:", "virtio:", "acpi", "vmbus:", "xen:", "scsi:"];
