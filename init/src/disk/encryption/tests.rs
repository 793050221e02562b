//! Unlocking of the encrypted STATE that release 0.1.0 created.

use std::fs;
use std::io::Write as _;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::*;

fn fixture(name: &str) -> PathBuf {
    let directory = "../orchestrator/testing/compatibility/fixtures/fd8940a/encrypted-state";
    Path::new(env!("CARGO_MANIFEST_DIR")).join(directory).join(name)
}

fn header() -> EncryptionHeader {
    EncryptionHeader::read(&fixture("header"))
        .expect("the header decodes")
        .expect("the magic matches")
}

fn recovered_secret() -> Secret {
    let text = fs::read_to_string(fixture("recovery.key")).expect("read the key");
    let key = STANDARD.decode(text.trim()).expect("base64").try_into().expect("32 bytes");
    Secret(sealing::recover(key, header().challenge))
}

/// Encrypts (`-e`) or decrypts (`-d`) one AES block.
fn aes(direction: &str, key: &str, block: u128) -> u128 {
    let mut command = Command::new("openssl");
    command.args(["enc", "-aes-256-ecb", "-nopad", direction, "-K", key]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("openssl");
    child.stdin.take().expect("a pipe").write_all(&block.to_le_bytes()).expect("write");
    let output = child.wait_with_output().expect("openssl exits").stdout;
    u128::from_le_bytes(output.try_into().expect("one block"))
}

#[test]
fn recovery_key_decrypts_state_of_earlier_release() {
    const EXT4_MAGIC_OFFSET: usize = 1080;
    let secret = recovered_secret();
    assert!(header().verifies(&secret));
    let table = crypt_table(Path::new("/dev/vda2"), &secret);
    let key = table.split(' ').nth(1).expect("a key");
    assert_eq!(table, format!("aes-xts-plain64 {key} 0 /dev/vda2 2048 1 sector_size:4096"));

    // XTS (IEEE 1619) for one AES block of sector 0: the host may lack dm-crypt, and `openssl enc` lacks XTS.
    let ((data_key, tweak_key), index) = (key.split_at(64), EXT4_MAGIC_OFFSET / 16);
    let tweak = (0..index).fold(aes("-e", tweak_key, 0), |it, _| (it << 1) ^ ((it >> 127) * 0x87));
    let sector = fs::read(fixture("first-block")).expect("read the block");
    let ciphertext = u128::from_le_bytes(sector.as_chunks().0[index]);
    let plaintext = (aes("-d", data_key, ciphertext ^ tweak) ^ tweak).to_le_bytes();
    assert_eq!(plaintext[EXT4_MAGIC_OFFSET % 16..][..2], 0xef53_u16.to_le_bytes());
}

#[test]
fn tpm_unseals_secret_of_earlier_release() {
    const TPM_STATE: &str = "tpm2-00.permall";
    let directory = tempfile::tempdir().expect("a directory");
    fs::copy(fixture(TPM_STATE), directory.path().join(TPM_STATE)).expect("copy the TPM");
    let (client, server) = UnixStream::pair().expect("a socket pair");
    // swtpm rejects the standard descriptors.
    rustix::io::fcntl_setfd(&server, rustix::io::FdFlags::empty()).expect("clear FD_CLOEXEC");
    let mut swtpm = Command::new("swtpm")
        .args(["chardev", "--tpm2", "--flags", "not-need-init,startup-clear"])
        .args(["--fd", &server.as_raw_fd().to_string()])
        .args(["--tpmstate", &format!("dir={}", directory.path().display())])
        .spawn()
        .expect("start swtpm");
    drop(server);

    let device = File::from(OwnedFd::from(client));
    let mut tpm = Tpm::new(device, fixture("signer"), fixture("pcr-signature.json"));
    let measurements = fs::read(fixture("measurements")).expect("read the measurements");
    let booted = measurements.as_chunks().0.iter().try_for_each(|digest| tpm.extend(digest));
    let secret = booted.and_then(|()| tpm.unseal(&header().sealed.expect("a sealed secret")));
    swtpm.kill().expect("stop swtpm");
    swtpm.wait().expect("swtpm exits");
    assert_eq!(secret.expect("the TPM unseals"), recovered_secret().0);
}

#[test]
fn state_header_format_matches_its_fixtures() {
    podium_formats::Format::new("state-header", 1)
        .bytes("magic", MAGIC)
        .bytes("data-offset", OFFSET_SECTORS.to_le_bytes())
        .postcard::<EncryptionHeader>("header")
        .check();
}

#[test]
fn backup_header_replaces_a_damaged_one_but_not_a_reset() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(2 << 20).unwrap();
    let header = EncryptionHeader { challenge: [1; 32], check: [2; 32], sealed: None };
    header.write(file.path()).unwrap();
    let read_after = |start: &[u8]| {
        file.as_file().write_all_at(start, 0).unwrap();
        EncryptionHeader::read(file.path()).unwrap().map(|header| header.challenge)
    };
    assert_eq!(read_after(&[0; 4096]), Some([1; 32]));
    assert_eq!(read_after(&[9; 4096]), Some([1; 32]));
    assert_eq!(read_after(podium_init::ext4::UNFORMATTED), None);
}

#[test]
fn blkid_does_not_take_encrypted_state_for_blank() {
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(2 << 20).unwrap();
    header().write(file.path()).unwrap();
    let mut blkid = Command::new("/usr/sbin/blkid");
    blkid.args(["--probe", "--match-tag", "TYPE", "--output", "value"]).arg(file.path());
    assert_eq!(blkid.output().expect("util-linux is installed").stdout, b"crypto_LUKS\n");
}
