//! The build options that an image records, and their use for `podium image build --like`.
//!
//! Each is written as its flag of `podium image build`. Host paths and the config URL are left out: a path would make the
//! image depend on the build directory, and the URL gives access to the cluster's token.

use std::path::Path;

use anyhow::{Result, bail, ensure};
use podium_init::os_image::parameter_name;

use super::{Hardware, Variant};
use crate::{CpuVendor, GpuVendor};

impl Variant {
    /// Returns the options to record, such as `--module=tcp_bbr`.
    pub fn list_options(&self) -> Vec<String> {
        let hardware = match self.hardware {
            Hardware::Cloud => "--hardware=cloud",
            Hardware::Metal => "--hardware=metal",
        };
        let mut options = vec![format!("--arch={}", self.architecture), hardware.to_owned()];
        options.extend(self.kernel.iter().map(|kernel| format!("--kernel={kernel}")));
        options.extend(self.modules.iter().map(|module| format!("--module={module}")));
        options.extend(self.extensions.iter().map(|path| format_extension(path)));
        let parameters = self.kernel_parameters.iter();
        options.extend(parameters.map(|parameter| format!("--kernel-parameter={parameter}")));
        options.extend(self.serial_console.iter().map(|port| format!("--serial-console={port}")));
        let switches = [
            ("--microcode=intel", self.microcode.contains(&CpuVendor::Intel)),
            ("--microcode=amd", self.microcode.contains(&CpuVendor::Amd)),
            ("--graphics=intel", self.graphics.contains(&GpuVendor::Intel)),
            ("--graphics=amd", self.graphics.contains(&GpuVendor::Amd)),
            ("--firmware", self.firmware.is_some()),
            ("--config-url", self.config_url.is_some()),
            ("--secure-boot", self.signer.is_some()),
            ("--enroll", self.enrols),
            ("--no-lockdown", self.no_lockdown),
            ("--no-forced-pti", self.no_forced_pti),
        ];
        let set = switches.into_iter().filter(|(_, is_set)| *is_set);
        options.extend(set.map(|(option, _)| option.to_owned()));
        options
    }

    /// Adds the options that another image has recorded, and takes its architecture and hardware. This variant's kernel,
    /// serial console and parameter values take precedence.
    ///
    /// # Errors
    /// Fails if an option is unknown, or if its value is not recorded and this variant does not supply one.
    pub fn inherit(mut self, recorded: &[String]) -> Result<Self> {
        let own_options = self.list_options();
        let own_modules = std::mem::take(&mut self.modules);
        let own_parameters = std::mem::take(&mut self.kernel_parameters);
        let mut missing = Vec::new();
        for option in recorded {
            match option.split_once('=').unwrap_or((option, "")) {
                ("--arch", name) => self.architecture = name.parse()?,
                ("--hardware", "cloud") => self.hardware = Hardware::Cloud,
                ("--hardware", "metal") => self.hardware = Hardware::Metal,
                ("--kernel", version) => _ = self.kernel.get_or_insert_with(|| version.to_owned()),
                ("--module", name) => self.modules.push(name.to_owned()),
                ("--kernel-parameter", text) => self.kernel_parameters.push(text.to_owned()),
                ("--serial-console", port) => {
                    self.serial_console.get_or_insert_with(|| port.to_owned());
                }
                ("--microcode", "intel") => _ = self.microcode.insert(CpuVendor::Intel),
                ("--microcode", "amd") => _ = self.microcode.insert(CpuVendor::Amd),
                ("--graphics", "intel") => _ = self.graphics.insert(GpuVendor::Intel),
                ("--graphics", "amd") => _ = self.graphics.insert(GpuVendor::Amd),
                ("--enroll", "") => self.enrols = true,
                ("--no-lockdown", "") => self.no_lockdown = true,
                ("--no-forced-pti", "") => self.no_forced_pti = true,
                ("--extension" | "--firmware" | "--config-url" | "--secure-boot", _) => {
                    if !own_options.contains(option) {
                        missing.push(option.as_str());
                    }
                }
                _ => bail!("the image was built with {option:?}, which needs a later podium"),
            }
        }
        ensure!(
            missing.is_empty(),
            "an image does not record files, keys or URLs: pass {} again. The recorded options are: {}",
            missing.join(", "),
            recorded.join(" ")
        );
        self.modules.retain(|name| !own_modules.contains(name));
        self.modules.extend(own_modules);
        let own_names: Vec<_> = own_parameters.iter().map(|text| parameter_name(text)).collect();
        self.kernel_parameters.retain(|text| !own_names.contains(&parameter_name(text)));
        self.kernel_parameters.extend(own_parameters);
        Ok(self)
    }
}

fn format_extension(path: &Path) -> String {
    format!("--extension={}", path.file_name().unwrap_or_default().display())
}

#[cfg(test)]
mod tests {
    use podium_init::Architecture;

    use super::*;

    fn words(text: &str) -> Vec<String> {
        text.split(' ').map(str::to_owned).collect()
    }

    fn with_host_inputs() -> Variant {
        Variant {
            firmware: Some("/home/user/firmware".into()),
            extensions: vec!["/home/user/gvisor.yaml".into()],
            config_url: Some("https://example.com/secret".to_owned()),
            ..Variant::default()
        }
    }

    #[test]
    fn recorded_options_reproduce_the_variant_without_paths_or_urls() {
        // Without `..`, a new field does not compile until this test covers it.
        let original = Variant {
            architecture: Architecture::Arm64,
            hardware: Hardware::Metal,
            kernel: Some("7.3".to_owned()),
            firmware: with_host_inputs().firmware,
            microcode: [CpuVendor::Intel, CpuVendor::Amd].into(),
            graphics: [GpuVendor::Intel, GpuVendor::Amd].into(),
            modules: words("tcp_bbr btrfs"),
            extensions: with_host_inputs().extensions,
            kernel_parameters: words("hugepagesz=1G hugepages=2 hugepagesz=2M nomodeset"),
            serial_console: Some("ttyS1,9600".to_owned()),
            config_url: with_host_inputs().config_url,
            signer: None,
            enrols: true,
            no_lockdown: true,
            no_forced_pti: true,
        };
        let recorded = original.list_options();
        assert!(!recorded.concat().contains("user") && !recorded.concat().contains("secret"));
        let inherited = with_host_inputs().inherit(&recorded).expect("all inputs are given");
        assert_eq!(format!("{inherited:?}"), format!("{original:?}"));
    }

    #[test]
    fn given_options_extend_and_override_recorded_ones() {
        let recorded = words(
            "--arch=amd64 --hardware=metal --kernel=7.3 --module=a --module=b --kernel-parameter=x-y=1 \
             --kernel-parameter=z --serial-console=ttyS1",
        );
        let given = Variant {
            kernel: Some("7.4".to_owned()),
            modules: words("b c"),
            kernel_parameters: words("x_y=2"),
            ..Variant::default()
        };
        assert_eq!(
            given.inherit(&recorded).expect("valid").list_options().join(" "),
            "--arch=amd64 --hardware=metal --kernel=7.4 --module=a --module=b --module=c \
             --kernel-parameter=z --kernel-parameter=x_y=2 --serial-console=ttyS1"
        );
    }

    #[test]
    fn recorded_option_is_never_dropped_silently() {
        for (recorded, expected) in [
            ("--firmware --secure-boot", "pass --firmware, --secure-boot again"),
            ("--extension=gvisor.yaml", "pass --extension=gvisor.yaml again"),
            ("--firmware=/etc", "pass --firmware=/etc again"),
            ("--out=/etc", "\"--out=/etc\", which needs a later podium"),
        ] {
            let error = Variant::default().inherit(&words(recorded)).expect_err(recorded);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
