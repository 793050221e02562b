//! The kernel parameters that build options add: `--kernel-parameter` and `--serial-console`.

use anyhow::{Result, bail, ensure};
use podium_init::maintenance::CONFIG_URL;
use podium_init::os_image::parameter_name;

/// The kernel's names for 8250, PL011 and paravirtual ports, without the number.
const PORT_PREFIXES: [&str; 3] = ["ttyS", "ttyAMA", "hvc"];
const DEFAULT_BAUD_RATE: &str = "115200";

/// Checks that the kernel and both boot loaders read this text as one parameter, and that it does not replace one that
/// the image depends on.
pub(super) fn check(parameter: &str) -> Result<()> {
    let name = parameter_name(parameter);
    let is_name = name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_.".contains(letter));
    let is_word =
        parameter.chars().all(|letter| letter.is_ascii_graphic() && !"\"'\\".contains(letter));
    let problem = match name.as_str() {
        _ if !is_name || !is_word => {
            "expected one NAME or NAME=VALUE, without spaces, quotes or backslashes"
        }
        "console" => "use --serial-console",
        CONFIG_URL => "use --config-url",
        "init" | "rdinit" | "podium.boot" => "the image sets this parameter itself",
        _ => return Ok(()),
    };
    bail!("--kernel-parameter {parameter:?}: {problem}")
}

/// Converts `PORT[,SPEED]` into the `console=` parameter that selects it. `none` leaves only the screen, and has none.
pub(super) fn select_console(console: &str) -> Result<Option<String>> {
    if console == "none" {
        return Ok(None);
    }
    let (port, speed) = console.split_once(',').unwrap_or((console, DEFAULT_BAUD_RATE));
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_port =
        PORT_PREFIXES.iter().any(|prefix| port.strip_prefix(prefix).is_some_and(is_number));
    // Parity, data bits and flow control may follow the baud rate, as in `115200n8r`.
    let (baud_rate, framing) = speed.split_once(['n', 'o', 'e']).unwrap_or((speed, ""));
    let is_speed = is_number(baud_rate) && ["", "7", "8", "7r", "8r"].contains(&framing);
    ensure!(
        is_port && is_speed,
        "--serial-console {console:?}: expected a port such as ttyS1, ttyS1,9600, ttyAMA0 or hvc0, or none"
    );
    Ok(Some(format!("console={port},{speed}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_parameter_must_be_one_unreserved_word() {
        for valid in ["nomodeset", "pcie_aspm=off", "nvme-core.x=0", "a=b=c,d", "podium.log=debug"]
        {
            check(valid).expect(valid);
        }
        for (invalid, reason) in [
            ("", "expected one NAME"),
            ("--", "expected one NAME"),
            ("a=1 b=2", "expected one NAME"),
            ("a=\"b\"", "expected one NAME"),
            ("a=b\nbuild=1", "expected one NAME"),
            ("console=ttyS1", "use --serial-console"),
            ("podium.config=http://a", "use --config-url"),
            ("rdinit=/node", "sets this parameter itself"),
        ] {
            let message = check(invalid).expect_err(invalid).to_string();
            assert!(message.starts_with("--kernel-parameter ") && message.contains(reason));
        }
    }

    #[test]
    fn serial_console_has_a_port_and_an_optional_speed() {
        let select = |console| select_console(console).expect(console);
        assert_eq!(select("ttyS1").as_deref(), Some("console=ttyS1,115200"));
        assert_eq!(select("ttyAMA0,9600n8").as_deref(), Some("console=ttyAMA0,9600n8"));
        assert_eq!(select("none"), None);
        for invalid in ["", "ttyS", "/dev/ttyS1", "COM2", "ttyS1,", "ttyS1,fast", "ttyS1,9600 a"] {
            select_console(invalid).expect_err(invalid);
        }
    }
}
