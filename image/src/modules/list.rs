//! List of the kernel modules in the image, with the reason for each. Dependencies are added automatically.
//!
//! Debian's kernel builds nearly everything as a module. Device drivers are loaded on uevents, and `init` preloads the
//! modules that every node uses. The kernel requests the others when it needs them.

/// When `init` loads a module.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LoadStage {
    /// When a device's modalias matches.
    Hardware,
    /// On every boot, before the machine config is read.
    Early,
    /// On every boot, before `node` starts.
    Data,
    /// On every boot, while `node` starts. A single-machine cluster needs none of these modules.
    Late,
    /// When an EFI system partition is to be mounted.
    Esp,
    /// On every boot, before all other modules: watchdog drivers.
    Watchdog,
    /// When no hardware watchdog was found.
    SoftWatchdog,
    /// Before EFI variables are read or written.
    EfiVariables,
    /// Before a CD or similar medium is mounted.
    Medium,
    /// When STATE is encrypted.
    Encryption,
    /// On request from the kernel, the node or `machine.modules`, or when a device's modalias matches.
    OnDemand,
}

impl LoadStage {
    /// The stage's keyword in the module index.
    pub fn word(self) -> &'static str {
        match self {
            Self::Hardware => "hardware",
            Self::Early => "early",
            Self::Data => "data",
            Self::Late => "late",
            Self::Esp => "esp",
            Self::Watchdog => "guard",
            Self::SoftWatchdog => "softguard",
            Self::EfiVariables => "variables",
            Self::Medium => "medium",
            Self::Encryption => "encryption",
            Self::OnDemand => "asked",
        }
    }
}

/// A kernel module to include in the image.
#[derive(Clone, Copy, Debug)]
pub struct ModuleSpec<'a> {
    pub name: &'a str,
    pub when: LoadStage,
    /// The reason for including the module.
    pub reason: &'static str,
}

pub(super) const fn wanted<'a>(
    name: &'a str,
    when: LoadStage,
    reason: &'static str,
) -> ModuleSpec<'a> {
    ModuleSpec { name, when, reason }
}

/// Modules included in every image.
pub const WANTED: &[ModuleSpec] = &[
    // Watchdogs load before the pstore backend, because firmware calls can hang too.
    wanted("wdat_wdt", LoadStage::Watchdog, "ACPI watchdog of servers"),
    wanted("efi-pstore", LoadStage::Early, "saves the kernel log in EFI variables on a panic"),
    wanted(
        "softdog",
        LoadStage::SoftWatchdog,
        "software watchdog for machines without a hardware one",
    ),
    wanted(
        "efivarfs",
        LoadStage::EfiVariables,
        "requested by mount: which version the boot manager starts next",
    ),
    // QEMU and KVM guests.
    wanted("virtio_blk", LoadStage::Hardware, "disks of QEMU and KVM"),
    wanted("virtio_scsi", LoadStage::Hardware, "disks of QEMU and KVM, Google Cloud"),
    wanted("virtio_net", LoadStage::Hardware, "QEMU and KVM NICs"),
    wanted("virtio-rng", LoadStage::Hardware, "entropy of the host"),
    wanted("virtio_balloon", LoadStage::Hardware, "memory ballooning"),
    wanted("virtio_console", LoadStage::Hardware, "the port of the QEMU guest agent"),
    wanted("ptp_kvm", LoadStage::OnDemand, "the KVM host's clock; no modalias, so init loads it"),
    // Other hypervisors and clouds.
    wanted("ena", LoadStage::Hardware, "AWS NICs"),
    wanted("gve", LoadStage::Hardware, "Google Cloud NICs"),
    wanted("ixgbevf", LoadStage::Hardware, "NICs of older AWS instances"),
    wanted("vmxnet3", LoadStage::Hardware, "VMware NICs"),
    wanted("hv_vmbus", LoadStage::Hardware, "the bus of Hyper-V and Azure"),
    wanted("hv_utils", LoadStage::Hardware, "shutdown requests of Hyper-V"),
    wanted("hv_netvsc", LoadStage::Hardware, "Hyper-V NICs"),
    wanted("hv_storvsc", LoadStage::Hardware, "disks of Hyper-V"),
    wanted(
        "pci-hyperv",
        LoadStage::Hardware,
        "PCI over VMBus: Azure's NVMe disks and accelerated NICs",
    ),
    // These large drivers are loaded by modalias too. Their stage keeps them compressed.
    wanted("mana", LoadStage::OnDemand, "Azure's accelerated NICs"),
    wanted("mlx4_en", LoadStage::OnDemand, "Mellanox NICs, also in Azure"),
    wanted("mlx5_core", LoadStage::OnDemand, "Mellanox NICs, also in Azure and Oracle Cloud"),
    wanted("xen-blkfront", LoadStage::Hardware, "disks of Xen"),
    wanted("xen-netfront", LoadStage::Hardware, "Xen NICs"),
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
    // Modules that the kernel would normally autoload. Containers:
    wanted("overlay", LoadStage::Data, "requested by mount: container root file systems"),
    // Network interfaces:
    wanted("veth", LoadStage::Data, "requested by rtnetlink: a pod's link"),
    wanted("bridge", LoadStage::OnDemand, "requested by rtnetlink: nested containers and VMs"),
    wanted("dummy", LoadStage::Data, "requested by rtnetlink: holds the DNS address"),
    wanted("vxlan", LoadStage::Late, "requested by rtnetlink: cluster.overlay vxlan"),
    wanted("wireguard", LoadStage::Late, "requested by rtnetlink: cluster.overlay wireguard"),
    // The kernel requests the tables of legacy iptables, but not the socket options that lead to them.
    wanted("ip_tables", LoadStage::Late, "iptables-legacy in pods"),
    wanted("ip6_tables", LoadStage::Late, "ip6tables-legacy in pods"),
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
    wanted("nft_reject_ipv6", LoadStage::Data, "requested by the expression reject, for IPv6"),
    wanted("sctp", LoadStage::OnDemand, "requested by sockets of pods that speak SCTP"),
    // Volumes, for both built-in drivers and drivers that run in pods.
    wanted("loop", LoadStage::OnDemand, "volumes of the class local"),
    wanted("raid1", LoadStage::OnDemand, "volumes of the class replicated: the mirror"),
    wanted("dm-multipath", LoadStage::OnDemand, "I/O hold for replicated volumes"),
    wanted("dm-round-robin", LoadStage::OnDemand, "requested by dm-multipath"),
    wanted("dm-switch", LoadStage::OnDemand, "error filter of volume replicas"),
    wanted("dm-snapshot", LoadStage::OnDemand, "copy-on-write snapshots of volumes"),
    wanted(
        "dm-zero",
        LoadStage::OnDemand,
        "saves a flush per commit on volumes of the class local",
    ),
    wanted("nvme-tcp", LoadStage::OnDemand, "NVMe/TCP initiator for remote volume replicas"),
    wanted("nvmet-tcp", LoadStage::OnDemand, "NVMe/TCP target for volume replicas"),
    wanted("nfsv4", LoadStage::OnDemand, "requested by mount: NFS 4.0 to 4.2"),
    wanted("nfsv3", LoadStage::OnDemand, "requested by mount: NFS 3"),
    wanted("nfsd", LoadStage::OnDemand, "NFS server of shared volumes"),
    wanted("iscsi_tcp", LoadStage::OnDemand, "disks over iSCSI"),
    wanted("rbd", LoadStage::OnDemand, "disks of Ceph"),
    wanted("ceph", LoadStage::OnDemand, "requested by mount: CephFS"),
    // File systems and the modules they request.
    wanted("vfat", LoadStage::Esp, "requested by mount: the EFI system partition"),
    wanted("isofs", LoadStage::Medium, "requested by mount: the installation medium, and NoCloud"),
    wanted("nls_cp437", LoadStage::Esp, "requested by vfat: short names"),
    wanted("nls_ascii", LoadStage::Esp, "requested by vfat: Debian's default character set"),
    wanted("nls_utf8", LoadStage::Esp, "requested by vfat: the kernel's default character set"),
];

/// Modules included in every amd64 image.
pub(super) const AMD64: &[ModuleSpec] = &[
    wanted("i6300esb", LoadStage::Watchdog, "watchdog of QEMU"),
    wanted(
        "ata_piix",
        LoadStage::Hardware,
        "IDE disks and cloud-init drives of QEMU's default machine",
    ),
    wanted("vmw_pvscsi", LoadStage::Hardware, "disks of VMware"),
];

/// Modules included in every arm64 image. The drivers of real-time clocks and serial ports are built in.
pub(super) const ARM64: &[ModuleSpec] = &[
    wanted("sbsa_gwdt", LoadStage::Watchdog, "the generic watchdog of ARM servers"),
    wanted("virtio_mmio", LoadStage::Hardware, "virtio devices of VMs without PCI"),
];

/// Buses whose devices `init` matches by modalias. Modules with other alias types (file systems, nftables expressions)
/// are listed by name in [`WANTED`].
pub const BUSES: &[&str] =
    &["pci:", "virtio:", "acpi", "vmbus:", "xen:", "scsi:", "auxiliary:", "of:"];
