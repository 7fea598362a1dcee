//! Formats socket errors for display.

/// Returns an I/O error's message without the OS error number, which means nothing to the reader of
/// a bounce.
pub fn message_without_os_code(error: &std::io::Error) -> String {
    let text = error.to_string();
    match text.split_once(" (os error ") {
        Some((text, _)) => text.to_owned(),
        None => text,
    }
}
