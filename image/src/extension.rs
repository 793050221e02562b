//! Image extensions (compare Talos' system extensions): kernel modules, firmware and container runtimes that a YAML
//! file lists.
//!
//! They become part of the initramfs, so the image's signature and build ID cover them.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use liblzma::read::XzEncoder;
use liblzma::stream::{Check, Stream};
use podium_init::Architecture;
use podium_shim_protocol::runtimes;
use serde::Deserialize;

use crate::deb::{self, Tree};
use crate::elf::{self, ElfError};
use crate::modules;

/// An extension file. Its paths are relative to its directory.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Document {
    modules: Vec<String>,
    module_files: Vec<PathBuf>,
    firmware: Option<PathBuf>,
    runtimes: BTreeMap<String, Runtime>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Runtime {
    binary: PathBuf,
    #[serde(default)]
    arguments: Vec<String>,
}

/// The combined contents of an image's extensions.
#[derive(Debug, Default)]
pub(crate) struct Extensions {
    /// The names of all modules to include.
    pub(crate) modules: Vec<String>,
    /// The out-of-tree modules, in the form of the kernel package's files. They sort last, and so replace modules of
    /// the same name.
    pub(crate) module_files: Tree,
    /// The files to add to the root file system.
    pub(crate) files: Tree,
}

/// Returns true if this path of the root file system is a runtime's binary.
pub(crate) fn is_executable(path: &str) -> bool {
    let path = Path::new("/").join(path);
    path.starts_with(runtimes::DIRECTORY) && path.ends_with(runtimes::BINARY)
}

impl Extensions {
    /// Reads extension files for an image with this kernel release and architecture.
    pub(crate) fn read(
        paths: &[PathBuf],
        kernel: &str,
        architecture: Architecture,
    ) -> Result<Self> {
        let mut extensions = Self::default();
        for path in paths {
            extensions
                .add(path, kernel, architecture)
                .with_context(|| format!("extension {}", path.display()))?;
        }
        Ok(extensions)
    }

    fn add(&mut self, path: &Path, kernel: &str, architecture: Architecture) -> Result<()> {
        let document: Document = serde_saphyr::from_str(&fs::read_to_string(path)?)?;
        self.modules.extend(document.modules);
        for file in document.module_files {
            self.add_module(&path.with_file_name(&file), kernel)
                .with_context(|| format!("moduleFiles: {}", file.display()))?;
        }
        if let Some(directory) = document.firmware {
            read_directory(&path.with_file_name(directory), "lib/firmware/", &mut self.files)
                .context("firmware")?;
        }
        for (handler, Runtime { binary, arguments }) in document.runtimes {
            self.add_runtime(&handler, &path.with_file_name(binary), &arguments, architecture)
                .with_context(|| format!("runtimes.{handler}"))?;
        }
        Ok(())
    }

    fn add_module(&mut self, path: &Path, kernel: &str) -> Result<()> {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let (name, bytes) = match file.rsplit_once(".ko") {
            Some((name, "")) => (name, fs::read(path)?),
            Some((name, ".xz")) => (name, deb::unxz(&fs::read(path)?)?),
            _ => anyhow::bail!("the name must end in .ko or .ko.xz"),
        };
        let info = String::from_utf8_lossy(elf::section(&bytes, ".modinfo")?);
        let release = info.split(['\0', ' ']).find_map(|word| word.strip_prefix("vermagic="));
        let release = release.context("the module has no vermagic")?;
        ensure!(release == kernel, "the module is for Linux {release}, but the image has {kernel}");
        // The kernel's decoder supports no other checksum.
        let stream = Stream::new_easy_encoder(2, Check::Crc32)?;
        let mut compressed = Vec::new();
        XzEncoder::new_stream(&bytes[..], stream).read_to_end(&mut compressed)?;
        let name = modules::canonical(name);
        self.module_files.insert(format!("~/{name}.ko.xz"), compressed);
        self.modules.push(name);
        Ok(())
    }

    fn add_runtime(
        &mut self,
        handler: &str,
        binary: &Path,
        arguments: &[String],
        architecture: Architecture,
    ) -> Result<()> {
        let is_label = (1..64).contains(&handler.len())
            && handler.trim_matches('-') == handler
            && handler.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
        ensure!(is_label, "the handler must be a lowercase RFC 1123 label");
        ensure!(!runtimes::BUILT_IN.contains(&handler), "this handler names the built-in runtime");
        let is_flag =
            |argument: &String| argument.starts_with('-') && !argument.contains(['\n', '\0']);
        ensure!(
            arguments.iter().all(is_flag),
            "arguments: each must be one flag, such as --platform=kvm"
        );
        let bytes = fs::read(binary).with_context(|| format!("binary: {}", binary.display()))?;
        let is_static = matches!(elf::section(&bytes, ".interp"), Err(ElfError::NoSection(_)));
        ensure!(is_static, "binary: {} is not a statically linked executable", binary.display());
        elf::check_architecture(&bytes, architecture)
            .with_context(|| format!("binary: {}", binary.display()))?;
        let directory = runtimes::DIRECTORY.trim_start_matches('/');
        for (name, bytes) in
            [(runtimes::BINARY, bytes), (runtimes::ARGUMENTS, arguments.join("\n").into())]
        {
            let previous = self.files.insert(format!("{directory}/{handler}/{name}"), bytes);
            ensure!(previous.is_none(), "another extension has the same handler");
        }
        Ok(())
    }
}

/// Reads a directory recursively. Follows symlinks, because many firmware files have several names.
fn read_directory(folder: &Path, prefix: &str, files: &mut Tree) -> Result<()> {
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        let path = entry.path();
        let name = format!("{prefix}{}", entry.file_name().display());
        if path.is_dir() {
            read_directory(&path, &format!("{name}/"), files)?;
        } else {
            files.insert(name, fs::read(&path).with_context(|| path.display().to_string())?);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Extensions> {
        let directory = tempfile::tempdir()?;
        let path = directory.path().join("extension.yaml");
        fs::write(&path, text)?;
        fs::create_dir(path.with_file_name("blobs"))?;
        fs::write(path.with_file_name("blobs/a.bin"), "a")?;
        Extensions::read(&[path], "6.12", Architecture::HOST)
    }

    #[test]
    fn extension_adds_modules_firmware_and_runtimes() {
        let text = "{modules: [btrfs], firmware: blobs, runtimes: {runsc: {binary: /proc/self/exe, arguments: [--a, --b=c]}}}";
        let Extensions { modules, files, .. } = read(text).expect("valid");
        assert_eq!(modules, ["btrfs"]);
        assert_eq!(files["lib/firmware/a.bin"], b"a");
        assert_eq!(files["lib/podium/runtimes/runsc/arguments"], b"--a\n--b=c");
        let executables: Vec<_> = files.keys().filter(|path| is_executable(path)).collect();
        assert_eq!(executables, ["lib/podium/runtimes/runsc/runtime"]);
    }

    #[test]
    fn extension_errors_name_the_field() {
        for (text, expected) in [
            ("module: [a]", "unknown field `module`"),
            ("moduleFiles: [blobs/a.bin]", "moduleFiles: blobs/a.bin: the name must end in"),
            ("firmware: absent", "firmware: "),
            ("runtimes: {../a: {binary: b}}", "runtimes.../a: the handler must be"),
            ("runtimes: {runc: {binary: b}}", "runtimes.runc: this handler names the built-in"),
            ("runtimes: {a: {binary: b, arguments: [run]}}", "runtimes.a: arguments: "),
            ("runtimes: {a: {binary: /bin/sh}}", "runtimes.a: binary: /bin/sh is not a static"),
        ] {
            let message = format!("{:#}", read(text).expect_err(text));
            assert!(message.contains(expected), "{message}");
        }
    }
}
