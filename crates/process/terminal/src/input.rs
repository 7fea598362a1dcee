//! Reads a file or standard input without exceeding a size limit.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;

/// Why input was not read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Reading failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The input exceeds this limit, in bytes.
    #[error("the input is larger than {} MiB", .0 >> 20)]
    TooLarge(u64),
}

/// Returns standard input as a `File`, so that its size is available if it is redirected from a
/// regular file.
pub fn stdin_as_file() -> io::Result<File> {
    Ok(io::stdin().as_fd().try_clone_to_owned()?.into())
}

/// Reads to the end. A regular file above the limit is not read at all, and a pipe or device only
/// up to the limit.
pub fn read(file: &File, bytes_max: u64) -> Result<Vec<u8>, ReadError> {
    let metadata = file.metadata()?;
    let expected = if metadata.is_file() {
        metadata.len()
    } else {
        bytes_max
    };
    if expected > bytes_max {
        return Err(ReadError::TooLarge(bytes_max));
    }
    let mut bytes = Vec::new();
    // Reserve the full size up front: untouched pages cost no memory, while a growing buffer is
    // copied. If reserving fails, the buffer grows as needed.
    let _ = bytes.try_reserve_exact(expected as usize + 1);
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(ReadError::TooLarge(bytes_max));
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, Write};
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn a_file_above_the_limit_is_not_read() {
        let mut file = tempfile::tempfile().unwrap();
        file.set_len(101).unwrap();
        assert!(matches!(read(&file, 100), Err(ReadError::TooLarge(100))));
        assert_eq!(file.stream_position().unwrap(), 0);
        assert_eq!(read(&file, 101).unwrap().len(), 101);
    }

    #[test]
    fn a_pipe_above_the_limit_is_refused_before_it_ends() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(&[b'x'; 101]).unwrap();
        let reader = File::from(OwnedFd::from(reader));
        assert!(matches!(read(&reader, 100), Err(ReadError::TooLarge(100))));
    }
}
