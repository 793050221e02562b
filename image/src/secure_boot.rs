//! UEFI Secure Boot signing with a user-owned key. The key is enrolled in firmware, and signs the boot manager, the
//! image and the image's TPM PCR policy ([`podium_init::sealing`]).
//!
//! Firmware requires specific variants of RSA, Authenticode and PKCS #7, which openssl and sbsigntools produce. Upgrade
//! signatures are separate: see [`crate::sign`].

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use podium_init::sealing;
use ring::rand::SystemRandom;
use ring::rsa::{KeyPair, PublicKeyComponents};
use ring::signature::RSA_PKCS1_SHA256;

use crate::built_image::create_dir_atomically;
use crate::{host_tools, sign};

const KEY: &str = "signing.key";
const CERTIFICATE: &str = "signing.crt";
/// The certificate in DER format, for firmware setup menus.
const CERTIFICATE_DER: &str = "signing.der";
/// Secure Boot variables: signature database, key exchange key and platform key (UEFI 2.10, 32.3).
const VARIABLES: [&str; 3] = ["db", "KEK", "PK"];
/// Owner GUID of the signature list entries. It is only an identifier.
const OWNER: &str = "706f6469-756d-4e5f-836b-657973000000";
/// RSA-2048, the only key size that all firmware and TPMs support.
const MODULUS_BYTES: usize = 256;

/// A directory with a Secure Boot key, its certificate and its enrollment files.
#[derive(Clone, Debug)]
pub struct Signer(PathBuf);

impl Signer {
    /// Generates a key in a new directory. `others` are additional certificates to trust for booting, in DER or PEM
    /// format, such as the signer of option ROMs.
    ///
    /// # Errors
    /// Fails if the directory exists, a file is not one certificate, or a host tool is missing. No directory is left.
    pub fn create(folder: &Path, others: &[PathBuf]) -> anyhow::Result<Self> {
        create_dir_atomically(folder, |partial| Self::generate(partial, others))?;
        Self::open(folder)
    }

    /// Writes a new key and its enrollment files into an empty directory.
    fn generate(folder: &Path, others: &[PathBuf]) -> anyhow::Result<()> {
        fs::set_permissions(folder, Permissions::from_mode(0o700))?;
        let run = |package, line: String| {
            let mut words = line.split_whitespace();
            let mut command = Command::new(words.next().unwrap_or_default());
            host_tools::run(package, command.args(words).current_dir(folder))
        };
        // Firmware ignores certificate validity dates.
        let new = "openssl req -x509 -newkey rsa:2048 -nodes -sha256 -days 36500 -subj /CN=Podium";
        run("openssl", format!("{new} -keyout {KEY} -out {CERTIFICATE}"))?;
        run(
            "openssl",
            format!("openssl x509 -in {CERTIFICATE} -outform DER -out {CERTIFICATE_DER}"),
        )?;
        let own_list = signature_list(&folder.join(CERTIFICATE_DER))?;
        let other_lists =
            others.iter().map(|path| signature_list(path)).collect::<Result<Vec<_>, _>>()?;
        for variable in VARIABLES {
            let additional = if variable == "db" { other_lists.concat() } else { Vec::new() };
            fs::write(
                folder.join(format!("{variable}.esl")),
                [own_list.clone(), additional].concat(),
            )?;
            let sign = format!(
                "sbvarsign --key {KEY} --cert {CERTIFICATE} --attr NON_VOLATILE,BOOTSERVICE_ACCESS,RUNTIME_ACCESS"
            );
            run(
                "sbsigntool",
                format!("{sign} --output {variable}.auth {variable} {variable}.esl"),
            )?;
        }
        Ok(())
    }

    /// Opens an existing key directory.
    ///
    /// # Errors
    /// Fails unless the directory contains an RSA-2048 key.
    pub fn open(folder: &Path) -> anyhow::Result<Self> {
        let signer = Self(folder.to_owned());
        let bytes = signer.modulus()?.len();
        ensure!(bytes == MODULUS_BYTES, "{KEY} has {} bits, and must have 2048", bytes * 8);
        Ok(signer)
    }

    /// Returns the names and contents of the key enrollment files.
    pub fn enrolment(&self) -> anyhow::Result<Vec<(String, Vec<u8>)>> {
        let names = VARIABLES.iter().map(|variable| format!("{variable}.auth"));
        let names = names.chain([CERTIFICATE_DER.to_owned()]);
        names.map(|name| Ok((name.clone(), self.read(&name)?))).collect()
    }

    /// Returns the public key's modulus, which PID 1 loads into the TPM.
    pub(crate) fn modulus(&self) -> anyhow::Result<Vec<u8>> {
        Ok(PublicKeyComponents::<Vec<u8>>::from(self.key()?.public()).n)
    }

    /// Returns the EFI executable with a signature appended.
    pub(crate) fn sign(&self, program: &[u8]) -> anyhow::Result<Vec<u8>> {
        let folder = tempfile::tempdir()?;
        let plain = folder.path().join("plain");
        let signed = folder.path().join("signed");
        fs::write(&plain, program)?;
        let mut command = Command::new("sbsign");
        command.arg("--key").arg(self.0.join(KEY)).arg("--cert").arg(self.0.join(CERTIFICATE));
        host_tools::run("sbsigntool", command.arg("--output").arg(&signed).arg(&plain))?;
        Ok(fs::read(signed)?)
    }

    /// Signs the PCR policy for the sections that the stub measures. Returns the `.pcrsig` section in the format of
    /// systemd-measure(1).
    pub(crate) fn sign_pcr_policy(&self, measured: &[(&str, &[u8])]) -> anyhow::Result<String> {
        let policy = sealing::policy(measured);
        let mut signature = vec![0; MODULUS_BYTES];
        let signed =
            self.key()?.sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), &policy, &mut signature);
        signed.map_err(|error| anyhow!("signing the TPM's policy: {error}"))?;
        let pcr = sealing::PCR;
        let policy = hex::encode(policy);
        let signature = STANDARD.encode(signature);
        Ok(format!(
            r#"{{"sha256": [{{"pcrs": [{pcr}], "pol": "{policy}", "sig": "{signature}"}}]}}"#
        ))
    }

    fn key(&self) -> anyhow::Result<KeyPair> {
        let der = sign::decode_pem(&String::from_utf8(self.read(KEY)?)?)?;
        KeyPair::from_pkcs8(&der).map_err(|error| anyhow!("{KEY} is not RSA in PKCS #8: {error}"))
    }

    fn read(&self, name: &str) -> anyhow::Result<Vec<u8>> {
        let path = self.0.join(name);
        fs::read(&path).with_context(|| path.display().to_string())
    }
}

/// `EFI_SIGNATURE_LIST` of one certificate.
fn signature_list(certificate: &Path) -> anyhow::Result<Vec<u8>> {
    let der = tempfile::NamedTempFile::new()?;
    convert_to_der(certificate, der.path())
        .with_context(|| format!("reading the certificate {}", certificate.display()))?;
    let list = tempfile::NamedTempFile::new()?;
    let mut command = Command::new("sbsiglist");
    command.args(["--owner", OWNER, "--type", "x509", "--output"]).arg(list.path()).arg(der.path());
    host_tools::run("sbsigntool", &mut command)?;
    Ok(fs::read(list.path())?)
}

/// Validates a certificate and writes it in DER format. sbsiglist copies any file, and firmware ignores all but DER.
fn convert_to_der(certificate: &Path, der: &Path) -> anyhow::Result<()> {
    let bytes = fs::read(certificate)?;
    let format =
        match String::from_utf8_lossy(&bytes).matches("-----BEGIN CERTIFICATE-----").count() {
            0 => "DER",
            1 => "PEM",
            count => bail!("the file has {count} certificates; pass each in a file of its own"),
        };
    let mut command = Command::new("openssl");
    command.args(["x509", "-inform", format, "-outform", "DER", "-in"]).arg(certificate);
    host_tools::run("openssl", command.arg("-out").arg(der))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_certificate_is_enrolled_as_der_or_refused_without_leftovers() {
        let work = tempfile::tempdir().expect("a folder");
        let path = |name: &str| work.path().join(name);
        let other = Signer::create(&path("other"), &[]).expect("a key");
        let pem = other.read(CERTIFICATE).expect("PEM");
        fs::write(path("chain.pem"), pem.repeat(2)).expect("written");
        for (file, cause) in
            [("chain.pem", "has 2 certificates"), ("other/signing.key", "openssl: ")]
        {
            let error = Signer::create(&path("keys"), &[path(file)]).expect_err(file);
            let error = format!("{error:#}");
            assert!(error.contains(file) && error.contains(cause), "{error}");
            assert_eq!(fs::read_dir(&work).expect("listed").count(), 2, "a directory was left");
        }
        let both = [CERTIFICATE, CERTIFICATE_DER].map(|name| other.0.join(name));
        let signer = Signer::create(&path("keys"), &both).expect("a key");
        let other_list = other.read("db.esl").expect("a list");
        assert!(other_list.ends_with(&other.read(CERTIFICATE_DER).expect("DER")));
        assert!(signer.read("db.esl").expect("a list").ends_with(&other_list.repeat(2)));
        assert_eq!(path("keys").metadata().expect("metadata").permissions().mode() & 0o777, 0o700);
        Signer::create(&path("keys"), &[]).expect_err("the key must not be replaced");
    }
}
