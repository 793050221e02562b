//! Tests that validate releases and bundles with standard external tools.
//!
//! The image has a dummy kernel of a few bytes, since these tests never boot it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use podium_image::built_image::{BuiltImage, PACKAGES};
use podium_image::bundle::{self, Bundle};
use podium_image::lock::{BUILT_IN, Lock, Role};
use podium_image::publish::{self, release};
use podium_image::sign::{SigningKey, new_key};
use podium_image::uki;
use podium_init::Architecture;
use podium_init::os_image::Manifest;
use serde_json::Value;

fn project() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn built(folder: &Path, uname: &str) -> BuiltImage {
    let (folder, version) = (folder.join(uname), "1.2.3".parse().expect("a version"));
    let architecture: Architecture =
        uname.rsplit('-').next().unwrap_or(uname).parse().expect(uname);
    let host = Architecture::HOST.efi_suffix().to_lowercase();
    let stub = fs::read(format!("/usr/lib/systemd/boot/efi/linux{host}.efi.stub"));
    let mut stub = stub.expect("systemd-boot-efi");
    let machine_at = usize::from(u16::from_le_bytes([stub[0x3c], stub[0x3d]])) + 4;
    stub[machine_at..][..2].copy_from_slice(&architecture.pe_machine().to_le_bytes());
    let uki = uki::assemble(&uki::UkiSections {
        stub: &stub,
        manifest: &Manifest {
            version,
            architecture: architecture.to_string(),
            ..Manifest::default()
        },
        command_line: "quiet",
        os_release: "ID=podium\n",
        uname,
        kernel: b"a kernel",
        initramfs: b"a root",
        signer: None,
    });
    let uki = uki.expect("an image");
    let file = |name: &str| folder.join(name);
    let built =
        BuiltImage { uki: file("podium-1.2.3.efi"), disk: file("podium-1.2.3.raw"), rest: vec![] };
    fs::create_dir_all(&folder).expect("a folder");
    fs::write(&built.uki, &uki).expect("written");
    fs::write(&built.disk, uki).expect("written");
    let disk = fs::File::options().write(true).open(&built.disk).expect("there");
    disk.set_len(4 << 20).expect("longer");
    let kernel = if uname.contains("cloud") { Role::Kernel } else { Role::MetalKernel };
    let used = [kernel, Role::Boot, Role::Certificates].map(|role| role.on(architecture));
    let mut packages = Lock::parse(BUILT_IN).expect("valid");
    packages.inputs.retain(|role, _| used.contains(role));
    fs::write(file(PACKAGES), packages.to_string()).expect("written");
    built
}

/// Runs a shell command in a directory and returns its output, or `None` if it fails.
fn shell(folder: &Path, line: &str) -> Option<String> {
    let output = Command::new("sh").args(["-ec", line]).current_dir(folder).output().expect("sh");
    eprintln!("{line}\n{}", String::from_utf8_lossy(&output.stderr));
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn json(folder: &Path, line: &str) -> Value {
    serde_json::from_str(&shell(folder, line).expect("it works")).expect("JSON")
}

/// Builds a release whose inputs are in their own directory.
fn released(folder: &Path, key: &str, umask: &str) -> PathBuf {
    let support = "mkdir -p support; cd support; mkdir -p share/doc/podium share/man/man1 share/zsh/site-functions
        cd share; touch doc/podium/LICENSE man/man1/podium.1 zsh/site-functions/_podium; echo a notice >doc/podium/NOTICE";
    fs::create_dir_all(folder).expect("a folder");
    assert!(shell(folder, &format!("umask {umask}; {support}")).is_some());
    let clis = Architecture::ALL.map(|architecture| {
        let header = [b"\x7fELF".as_slice(), &[0; 14], &architecture.elf_machine().to_le_bytes()];
        let path = folder.join(architecture.name());
        fs::write(&path, header.concat()).expect("written");
        path
    });
    let images = ["6.12-cloud-amd64", "6.12-amd64", "6.12-arm64"].map(|uname| built(folder, uname));
    let options = publish::Options {
        registry_packages: Vec::new(),
        project: project(),
        version: "1.2.3".to_owned(),
        images: images.into(),
        clis: clis.into(),
        support_files: folder.join("support"),
        key: SigningKey::read(key).expect("a key"),
        is_ephemeral_key: false,
        url: Some("https://example.com/1.2.3/".to_owned()),
        source_contact: Some("sources@example.com".to_owned()),
    };
    let out = folder.join("release");
    release(&options, &out).unwrap_or_else(|error| panic!("{error:#}"));
    let other = publish::Options { version: "1.2.4".to_owned(), ..options };
    let refused = release(&other, &folder.join("other")).expect_err("another version");
    assert!(refused.to_string().contains("is version 1.2.3"), "{refused}");
    out
}

#[test]
fn release_is_reproducible_and_verified_by_external_tools() {
    let (work, key) = (tempfile::tempdir().expect("a folder"), new_key().expect("a key"));
    let [out, again] = ["022", "077"].map(|umask| released(&work.path().join(umask), &key, umask));
    let sums = |folder| shell(folder, "sha256sum --check --quiet SHA256SUMS; sha256sum *");
    assert_eq!(sums(&out).expect("whole"), sums(&again).expect("whole"));
    let unlisted = "ls | while read -r it; do grep -q \"  $it$\" SHA256SUMS || echo $it; done";
    assert_eq!(shell(&out, unlisted).as_deref(), Some("SHA256SUMS\nSHA256SUMS.sig\n"));
    signatures_are_good(&out);
    disks_are_the_image(&out);
    artifact_and_channel_name_the_image(&out);
    bills_have_what_is_linked(&out);
    package_has_the_cli_and_the_image(&out);
    licences_and_source_offer_are_shipped(&out);
}

fn licences_and_source_offer_are_shipped(out: &Path) {
    let notices = fs::read_to_string(out.join("THIRD-PARTY-NOTICES.txt")).expect("notices");
    for text in
        ["\nopenraft 0.", "Tokio Contributors", "GNU GENERAL PUBLIC LICENSE", "\nlibseccomp-dev "]
    {
        assert!(notices.contains(text), "{text}");
    }
    assert!(!notices.contains("podium-init"));
    let sources = fs::read_to_string(out.join("SOURCES.txt")).expect("an offer");
    for text in
        ["\nlinux-image-", "\nsystemd-boot-efi ", "\nlibc6-dev ", "Write to: sources@example.com"]
    {
        assert!(sources.contains(text), "{text}");
    }
    let copies = "for name in THIRD-PARTY-NOTICES.txt SOURCES.txt; do cmp $name ../deb/usr/share/doc/podium/$name
        tar -xzOf podium-1.2.3-linux-amd64.tar.gz share/doc/podium/$name | cmp - $name; done";
    assert!(shell(out, copies).is_some());
}

fn package_has_the_cli_and_the_image(out: &Path) {
    let extract = "dpkg-deb --raw-extract podium_1.2.3_amd64.deb ../deb; cd ../deb; md5sum --check --quiet DEBIAN/md5sums
        test -x usr/bin/podium; cmp usr/bin/podium ../amd64; grep -q 'a notice' usr/share/doc/podium/copyright
        tar -xf usr/share/podium/image.tar.zst; cmp podium-1.2.3.raw ../6.12-cloud-amd64/podium-1.2.3.raw
        mkdir metal; tar -xf usr/share/podium/image-metal.tar.zst -C metal; cmp metal/podium-1.2.3.efi ../6.12-amd64/podium-1.2.3.efi
        test -s usr/share/doc/podium/podium-1.2.3-metal.cdx.json
        cd ../release; cmp ../deb/podium-1.2.3.efi.sig podium-1.2.3.efi.sig
        tar -xzOf podium-1.2.3-linux-arm64.tar.gz bin/podium | cmp - ../arm64
        dpkg-deb --show --showformat '${Architecture}: ${Depends}' podium_1.2.3_amd64.deb";
    let fields = shell(out, extract);
    assert_eq!(fields.as_deref(), Some("amd64: ca-certificates, gpgv, qemu-system-x86, skopeo"));
}

fn signatures_are_good(out: &Path) {
    let verify = "openssl pkeyutl -verify -pubin -inkey release.pub -rawin";
    assert!(shell(out, &format!("{verify} -in SHA256SUMS -sigfile SHA256SUMS.sig")).is_some());
    assert!(shell(out, &format!("{verify} -in CHANGELOG.md -sigfile SHA256SUMS.sig")).is_none());
    let of_image = format!(
        "printf 'podium os image sha256:%s' $(sha256sum <podium-1.2.3.efi | cut -c-64) >../line
         base64 -d podium-1.2.3.efi.sig >../signature; {verify} -in ../line -sigfile ../signature"
    );
    assert!(shell(out, &of_image).is_some());
}

fn disks_are_the_image(out: &Path) {
    let same = "raw=../6.12-cloud-amd64/podium-1.2.3.raw
        zstd -dc podium-1.2.3.raw.zst | cmp - $raw
        zstd -dq podium-1.2.3.vhd.zst -o ../vhd; qemu-img compare -f vpc -F raw ../vhd $raw
        qemu-img compare podium-1.2.3.vmdk $raw; qemu-img compare podium-1.2.3.qcow2 $raw
        qemu-img compare podium-1.2.3-metal.qcow2 ../6.12-amd64/podium-1.2.3.raw
        tar -xzf podium-1.2.3.gce.tar.gz -C ..; qemu-img compare ../disk.raw $raw
        tar -xzf podium-1.2.3-image.tar.gz -C ..; cmp ../image/podium-1.2.3.raw $raw
        cmp ../image/podium-1.2.3.efi.sig podium-1.2.3.efi.sig
        xorriso -osirrox on -indev podium-1.2.3-metal.iso -extract /podium.efi ../efi
        cmp podium-1.2.3.iso podium-1.2.3-metal.iso
        cmp ../efi podium-1.2.3-metal.efi; tar -tzf podium-1.2.3-linux-amd64.tar.gz bin/podium";
    assert!(shell(out, same).is_some());
}

fn artifact_and_channel_name_the_image(out: &Path) {
    for (tag, channel, entry) in [
        ("1.2.3", "channel.json", "/image"),
        ("1.2.3-metal", "channel-metal.json", "/image"),
        ("1.2.3-metal", "channel-metal.json", "/architectures/amd64/image"),
        ("1.2.3-metal-arm64", "channel-metal.json", "/architectures/arm64/image"),
    ] {
        let digits = podium_image::checksum(&out.join(format!("podium-{tag}.efi"))).expect("read");
        let copy = format!(
            "skopeo --insecure-policy copy --quiet oci-archive:podium-1.2.3.oci.tar:{tag} dir:../{tag}
             cmp ../{tag}/{digits} podium-{tag}.efi; cat ../{tag}/manifest.json"
        );
        let (labels, channel) =
            (json(out, &copy)["annotations"].take(), json(out, &format!("cat {channel}")));
        assert_eq!(labels["org.opencontainers.image.version"], channel["version"]);
        let image = channel.pointer(entry).expect(entry);
        assert_eq!(labels["dev.podium.signature"], image["signature"]);
        assert_eq!(image["digest"], format!("sha256:{digits}"));
        assert_eq!(image["url"], format!("https://example.com/1.2.3/podium-{tag}.efi"));
    }
}

fn bills_have_what_is_linked(out: &Path) {
    let names = |file: &str| -> Vec<String> {
        let bill = json(out, &format!("cat podium-1.2.3{file}.cdx.json"));
        let parts = bill["components"].as_array().expect("components");
        assert!(parts.iter().all(|it| it["licenses"][0]["expression"].is_string()), "{file}");
        parts.iter().map(|it| it["name"].as_str().expect("a name").to_owned()).collect()
    };
    let (image, metal, program) = (names(""), names("-metal"), names("-linux-amd64"));
    let has = |names: &[String], name: &str| names.iter().any(|it| it == name);
    for name in ["podium-node", "openraft", "libseccomp-dev", "libc6-dev", "systemd-boot-efi"] {
        assert!(has(&image, name), "{name}");
    }
    for name in ["proptest", "serde_derive", "cc", "fatfs"] {
        assert!(!has(&image, name), "{name}");
    }
    assert!(has(&program, "fatfs") && !has(&program, "libseccomp-dev"));
    let is_cloud = |names: &[String]| {
        names.iter().find(|it| it.starts_with("linux-image-")).map(|it| it.contains("cloud"))
    };
    assert!(
        names("-metal-arm64").iter().any(|it| it.starts_with("linux-") && it.ends_with("arm64"))
    );
    assert_eq!((is_cloud(&image), is_cloud(&metal)), (Some(true), Some(false)));
}

#[test]
fn bundle_contains_referenced_images_and_detects_corruption() {
    let work = tempfile::tempdir().expect("a folder");
    let (work, out) = (work.path(), work.path().join("bundle"));
    let prepare = "umoci init --layout source; umoci new --image source:it
        echo 'spec: {containers: [{image: shop/web:1}]}' >web.yaml";
    assert!(shell(work, prepare).is_some());
    let options = bundle::Options {
        image: built(work, "6.12-cloud-amd64"),
        program: work.join("web.yaml"),
        manifests: vec![work.join("web.yaml")],
        also: vec!["example.com/tool".to_owned()],
    };
    let from = |tag: &str| Some(format!("oci:{}:{tag}", work.join("source").display()));
    let refused = Bundle::make(&options, |_| from("none"), &out).expect_err("no such image");
    assert!(refused.to_string().contains("example.com/tool") && !out.exists(), "{refused}");
    Bundle::make(&options, |_| from("it"), &out).unwrap_or_else(|error| panic!("{error:#}"));
    let whole = "sha256sum --check SHA256SUMS; test -f image/podium-1.2.3.efi
        skopeo inspect oci:containers:shop/web:1; skopeo inspect oci:containers:example.com/tool:latest";
    assert!(shell(&out, whole).is_some());
    let bundle = Bundle::open(&out).expect("whole");
    assert_eq!(bundle.containers, Some(out.join("containers")));
    fs::write(bundle.manifests.expect("manifests"), "other").expect("written");
    let refused = Bundle::open(&out).expect_err("damaged").to_string();
    assert!(refused.contains("manifests.yaml does not match its checksum"), "{refused}");
}
