//! Seed corpora for the fuzz targets: valid inputs and regression cases.

use std::net::Ipv4Addr;
use std::time::Duration;

use podium_announce::bgp::{Peer, Session};
use podium_link::dhcp::message::{Kind, Outgoing, broadcast};

use crate::MAC;

const DEPLOYMENT: &[u8] = include_bytes!(
    "../../../orchestrator/api/server/tests/server/clients/kubectl-create-deployment.pb"
);
/// Upper bound on the number of kinds. The first input byte selects the kind, and the object decodes only as its own.
const KINDS: u8 = 80;

pub(crate) fn objects() -> Vec<Vec<u8>> {
    let pod = br#"{"metadata":{"name":"a"},"spec":{"containers":[{"name":"c","resources":{"limits":{"cpu":"1m"}}}]}}"#;
    let yaml = b"metadata: {name: a, labels: &a {b: c}}\nspec: *a\n";
    (0..KINDS)
        .flat_map(|kind| {
            [
                [&[kind, 0], &pod[..]].concat(),
                [&[kind, 1], &yaml[..]].concat(),
                [&[kind, 2], DEPLOYMENT].concat(),
            ]
        })
        .collect()
}

/// An iBGP session, so that it accepts its own messages.
pub(crate) fn session() -> Session {
    let id = Ipv4Addr::new(192, 0, 2, 1);
    let peer = Peer { address: (id, 179).into(), asn: 1, local_asn: 1, id, hold_seconds: 9 };
    Session::new(peer, id.into(), Duration::ZERO)
}

pub(crate) fn routers() -> Vec<Vec<u8>> {
    let mut session = session();
    let open = session.take_output();
    let _ = session.receive(&open, Duration::ZERO);
    vec![[open, session.take_output()].concat()]
}

pub(crate) fn paths() -> Vec<Vec<u8>> {
    ["/a/./b/../%63//d/", "/%2e%2E/a%2fb%20c;d"].map(Vec::from).into()
}

pub(crate) fn patches() -> Vec<Vec<u8>> {
    let texts = [
        r#"{"metadata":{"name":"a"}}\[{"op":"add","path":"/metadata/labels","value":{"a":"b"}}]"#,
        r#"{"metadata":{"name":"a","labels":{"a":"b"}}}\{"metadata":{"labels":{"a":null}}}"#,
        r#"{"metadata":{"finalizers":["a/b"]}}\{"metadata":{"$setElementOrder/finalizers":["a/c"],"finalizers":["a/c"]}}"#,
    ];
    let bytes =
        |(form, text): (u8, &str)| [&[0, form], text.replace('\\', "\0").as_bytes()].concat();
    (0..).zip(texts).map(bytes).collect()
}

pub(crate) fn definitions() -> Vec<Vec<u8>> {
    let definition = br#"{"metadata":{"name":"as.b.c"},"spec":{"group":"b.c","scope":"Cluster","names":{"plural":"as","kind":"A"},
"versions":[{"name":"v1","served":true,"storage":true,"additionalPrinterColumns":[{"name":"N","type":"string","jsonPath":".l[?(@.k=='a')].t"}],
"schema":{"openAPIV3Schema":{"type":"object","properties":{"n":{"type":"integer","default":4,"multipleOf":2,"not":{"enum":[6]}},
"l":{"type":"array","x-kubernetes-list-type":"map","x-kubernetes-list-map-keys":["k"],"items":{"type":"object","required":["k"],
"properties":{"k":{"type":"string","pattern":"^a+$"},"t":{"type":"string","format":"duration"}}}}}}}}]}}"#;
    vec![
        [&definition[..], b"\0", br#"{"metadata":{"name":"a"},"l":[{"k":"a","t":"1h2m"}]}"#]
            .concat(),
    ]
}

pub(crate) fn addresses() -> Vec<Vec<u8>> {
    vec![
        b"/api/v1/namespaces/a/pods?labelSelector=a%20in%20(b,c),!d&fieldSelector=spec.nodeName%3Dn1".to_vec(),
        b"/apis/apps/v1/namespaces/a/deployments/b/scale?limit=500".to_vec(),
    ]
}

/// A SPDY ping and a two-byte data frame.
pub(crate) fn spdy() -> Vec<Vec<u8>> {
    vec![b"\x80\x03\0\x06\0\0\0\x04\0\0\0\x01\0\0\0\x01\x01\0\0\x02hi".to_vec()]
}

/// HTML with a link, a comment and a raw-text element.
pub(crate) fn pages() -> Vec<Vec<u8>> {
    vec![b"<a title='x' href=\"/a\"><!-- > --><img src=/b><script>a < b</script>".to_vec()]
}

/// The first variant of a discovery announcement, in postcard.
pub(crate) fn announcements() -> Vec<Vec<u8>> {
    vec![[&[0][..], &[7; 32], b"\x01\0\x0a\0\0\x01\xac\x32"].concat()]
}

/// A frame with a name and a proof.
pub(crate) fn openings() -> Vec<Vec<u8>> {
    vec![[&b"\x24\0\0\0\0\x02n1"[..], &[7; 32]].concat()]
}

/// A DHCP request rewritten to look like a reply.
pub(crate) fn leases() -> Vec<Vec<u8>> {
    let server = Ipv4Addr::new(10, 0, 0, 1);
    let kind = Kind::Request { server, address: Ipv4Addr::new(10, 0, 0, 2) };
    let mut frame = broadcast(MAC, Some("n1"), &Outgoing { transaction: 1, seconds: 0, kind });
    // After the Ethernet and IPv4 headers come the UDP ports, length and checksum, then the DHCP op field (RFC 2131).
    frame[34..38].copy_from_slice(&[0, 67, 0, 68]);
    frame[42] = 2;
    vec![frame]
}

pub(crate) fn discoveries() -> Vec<Vec<u8>> {
    use podium_link::pxe::discovery;
    vec![discovery(7, "PXEClient"), discovery(16, "HTTPClient")]
}

pub(crate) fn files() -> Vec<Vec<u8>> {
    vec![b"\0\x01podium.efi\0octet\0tsize\x000\0blksize\x001468\0windowsize\x004\0".to_vec()]
}

/// A response from a synchronized NTP server (RFC 5905).
pub(crate) fn times() -> Vec<Vec<u8>> {
    let mut packet = vec![0; 48];
    packet[..2].copy_from_slice(&[0x24, 1]);
    packet[32] = 0xec;
    packet[40] = 0xec;
    vec![packet]
}

pub(crate) fn manifests() -> Vec<Vec<u8>> {
    vec![
        br#"{"schemaVersion":2,"config":{"digest":"sha256:0"},"layers":[]}"#.to_vec(),
        br#"{"schemaVersion":2,"manifests":[{"digest":"sha256:0","size":1,"platform":{"os":"linux","architecture":"amd64"}}]}"#
            .to_vec(),
        b"registry.test:5000/library/busybox:latest".to_vec(),
    ]
}

/// A layer with a directory, a file, an escaping link and a whiteout.
pub(crate) fn layers() -> Vec<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (path, kind, link) in [
        ("etc/", tar::EntryType::Directory, ""),
        ("etc/hosts", tar::EntryType::Regular, ""),
        ("etc/out", tar::EntryType::Symlink, "../../.."),
        ("etc/hard", tar::EntryType::Link, "etc/hosts"),
        ("etc/.wh.gone", tar::EntryType::Regular, ""),
    ] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(0o755);
        header.set_size(0);
        let appended = match link {
            "" => archive.append_data(&mut header, path, &b""[..]),
            link => archive.append_link(&mut header, path, link),
        };
        appended.expect("writing to memory");
    }
    vec![archive.into_inner().expect("writing to memory")]
}

pub(crate) fn configs() -> Vec<Vec<u8>> {
    vec![
        b"apiVersion: podium.dev/v1\nkind: MachineConfig\ncluster: {name: a, token: AAAAAAAAAAAAAAAAAAAAAA, expect: 3, manifests: 'kind: Pod'}\n\
          machine: {network: {link: eth0, address: 192.0.2.10/24, gateway: 192.0.2.1}}\n"
            .to_vec(),
    ]
}

pub(crate) fn requests() -> Vec<Vec<u8>> {
    let frame = podium_init::protocol::frame::encode(&podium_init::protocol::Request::GetStatus);
    vec![frame.expect("a small frame")]
}

/// A UEFI executable with one section (Microsoft's "PE Format").
pub(crate) fn os_images() -> Vec<Vec<u8>> {
    let text = b"version=0.2.0\narchitecture=amd64\nconfig=1\nstore=2\ndrivers=nvme virtio_blk\n";
    let mut image = vec![0; 0x200];
    let length = u8::try_from(text.len()).expect("short");
    for (at, bytes) in [
        (0, &b"MZ"[..]),
        (0x3c, &[0x80]),
        (0x80, b"PE"),
        (0x86, &[1]),
        (0x98, b".podium"),
        (0xa0, &[length]),
        (0xa9, &[2]),
        (0xad, &[2]),
    ] {
        image[at..at + bytes.len()].copy_from_slice(bytes);
    }
    vec![[&image[..], text].concat()]
}

/// The smallest FAT32 file system, up to its empty boot slot directory ("FAT32 File System Specification").
pub(crate) fn slots() -> Vec<Vec<u8>> {
    const TABLE_SECTORS: u32 = 512;
    const CLUSTERS: u32 = 65_525;
    let mut disk = vec![0; (1 + TABLE_SECTORS as usize + 2) * 512];
    let sectors = (1 + TABLE_SECTORS + CLUSTERS).to_le_bytes();
    let (table, root) = (512, (1 + TABLE_SECTORS as usize) * 512);
    for (at, bytes) in [
        // Bytes per sector, sectors per cluster, reserved sectors, number of FATs.
        (11, &[0, 2, 1, 1, 0, 1][..]),
        (32, &sectors),
        (36, &TABLE_SECTORS.to_le_bytes()),
        (44, &[2]),
        (510, &[0x55, 0xaa]),
        // Clusters 2 and 3 each end a directory's chain.
        (table + 8, &[0xff, 0xff, 0xff, 0x0f, 0xff, 0xff, 0xff, 0x0f]),
        (root, b"EFI        \x10"),
        (root + 26, &[3]),
        (root + 512, b"LINUX      \x10"),
    ] {
        disk[at..at + bytes.len()].copy_from_slice(bytes);
    }
    vec![disk]
}
