//! Generates passwords and reads them from the user.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use config::{PASSWORD_BYTES_MAX, validate_single_line};
use rustix::process::{Signal, kill_current_process_group};
use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};
use sasl::Secret;
use terminal::Failure;

/// Letters and digits that cannot be confused with each other, even on paper.
const PASSWORD_ALPHABET: &[u8] = b"abcdefghijkmnopqrstuvwxyzABCDEFGHJKLMNPQRSTUVWXYZ23456789";
/// Password length. 24 characters from an alphabet of 57 give 139 bits.
const GENERATED_PASSWORD_CHARS: usize = 24;
/// The environment variable that supplies a password for one command.
const PASSWORD_ENV_VAR: &str = "POSTROAD_PASSWORD";
/// The controlling terminal, available even if standard input is redirected.
const TERMINAL_DEVICE_PATH: &str = "/dev/tty";
/// The longest line that a Linux terminal delivers, in bytes. A single read returns the whole line.
const LINE_BYTES_MAX: usize = 4096;

/// Generates a random password, strong enough that its stored hash cannot be cracked by guessing.
pub fn generate() -> Secret {
    let letter = |_| char::from(PASSWORD_ALPHABET[rand::random_range(0..PASSWORD_ALPHABET.len())]);
    (0..GENERATED_PASSWORD_CHARS)
        .map(letter)
        .collect::<String>()
        .into()
}

/// Reads a password from standard input.
///
/// # Errors
/// The password is missing or invalid.
pub fn from_stdin() -> Result<Secret, Failure> {
    let mut bytes = Vec::new();
    // Read past the limit to detect an overlong password.
    let read = io::stdin()
        .take(PASSWORD_BYTES_MAX as u64 + 4)
        .read_to_end(&mut bytes);
    read.map_err(|error| Failure::Failed(format!("cannot read standard input: {error}")))?;
    let text = String::from_utf8_lossy(&bytes);
    let line = validate_single_line(&text);
    let line =
        line.map_err(|reason| Failure::usage(format!("the password on standard input {reason}")))?;
    Ok(line.into())
}

/// Returns the login password for `send`, from a file, the environment or a prompt.
///
/// # Errors
/// No password is available.
pub fn read_login_password(username: &str, file: Option<&Path>) -> Result<Secret, Failure> {
    if let Some(path) = file {
        let text = keys::read_text(path).map_err(Failure::failed)?;
        let line = validate_single_line(&text);
        let path = keys::redacted_path(path);
        return line
            .map(Secret::from)
            .map_err(|reason| Failure::Failed(format!("{path} {reason}")));
    }
    match std::env::var(PASSWORD_ENV_VAR) {
        Ok(text) if !text.is_empty() => Ok(text.into()),
        _ => from_terminal(username).map_err(|error| {
            Failure::usage(format!(
                "a password is required for {username}, but no terminal is available to \
                 prompt for it ({error}); use --password-file FILE, or set {PASSWORD_ENV_VAR}"
            ))
        }),
    }
}

/// Prompts for a password with echo disabled.
pub fn from_terminal(username: &str) -> io::Result<Secret> {
    let mut terminal = File::options()
        .read(true)
        .write(true)
        .open(TERMINAL_DEVICE_PATH)?;
    let before = tcgetattr(&terminal)?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    // Make Ctrl-C end the line instead of the process, so that echo can be restored before the
    // process is interrupted.
    let interrupt = before.special_codes[SpecialCodeIndex::VINTR];
    silent.special_codes[SpecialCodeIndex::VINTR] = before.special_codes[SpecialCodeIndex::VEOL];
    silent.special_codes[SpecialCodeIndex::VEOL] = interrupt;
    // Apply the settings before printing the prompt, because flushing discards any input typed so
    // far.
    tcsetattr(&terminal, OptionalActions::Flush, &silent)?;
    let mut buffer = [0; LINE_BYTES_MAX];
    let typed =
        write!(terminal, "Password for {username}: ").and_then(|()| terminal.read(&mut buffer));
    tcsetattr(&terminal, OptionalActions::Flush, &before)?;
    writeln!(terminal)?;
    let line = &buffer[..typed?];
    if line.last() == Some(&interrupt) {
        kill_current_process_group(Signal::INT)?;
        return Err(io::ErrorKind::Interrupted.into());
    }
    let line = std::str::from_utf8(line).map_err(io::Error::other)?;
    Ok(line.trim_end_matches(['\r', '\n']).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_password_has_128_bits_and_no_ambiguous_letters() {
        assert!(GENERATED_PASSWORD_CHARS as f64 * (PASSWORD_ALPHABET.len() as f64).log2() > 128.0);
        let (one, other) = (generate(), generate());
        assert_ne!(one, other);
        let text = one.expose();
        assert!(
            text.len() == GENERATED_PASSWORD_CHARS
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
        );
        assert!(!text.contains(['0', 'O', '1', 'l', 'I']), "{text}");
    }
}
