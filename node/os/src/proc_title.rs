//! Sets the process title, which `ps` and `/proc/<pid>/cmdline` show instead of the arguments.
//!
//! Linux has no separate title. It shows the memory that held the arguments at startup, and
//! continues into the environment that follows if the last byte of the argument area is not zero.
//!
//! ```text
//! arg_start                      arg_end = env_start                 env_end
//! | server \0 --port \0 7777 \0 | HOME=/ \0 PATH=/bin \0 ...         |      original
//! | a title \0 \0 ... \0 \0 '.' | \0 \0 ...                          |      short title
//! | a title that is too long for| the arguments \0 \0 ...            |      long title
//! ```
//!
//! The title is written over that memory through `/proc/self/mem`, after which nothing may read the
//! old contents. The arguments are copied with `std::env::args`, which must not be called again.
//! Before any other thread starts, each environment variable is set to its current value, which
//! makes the C library use its own copy. The library's program name, used in messages, still points
//! into the area. It becomes the title, and stays NUL-terminated.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;

/// The memory area for the title, and the program's name.
#[derive(Debug)]
pub struct ProcTitle {
    program: String,
    place: Place,
}

/// The location of the argument area in the process's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    start: u64,
    /// Length of the arguments, including the final NUL.
    args: usize,
    /// Length available for the title: the arguments plus the environment, if that can be
    /// overwritten.
    room: usize,
}

/// Parses the thread count and the bounds of the arguments and environment from `/proc/self/stat`.
fn parse_stat(stat: &str) -> Option<(u64, [u64; 4])> {
    // The program name may contain any character, including parentheses. The fields after it are
    // numbered from 3, as in proc(5).
    let (_, rest) = stat.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();
    let field = |n: usize| fields.get(n - 3)?.parse::<u64>().ok();
    let [arg_start, arg_end, env_start, env_end] = [48, 49, 50, 51].map(field);
    Some((field(20)?, [arg_start?, arg_end?, env_start?, env_end?]))
}

impl Place {
    fn new([arg_start, arg_end, env_start, env_end]: [u64; 4], uses_env: bool) -> Option<Place> {
        let len = |to: u64| usize::try_from(to.checked_sub(arg_start)?).ok();
        let args = len(arg_end).filter(|n| arg_start != 0 && *n > 0)?;
        let room = match uses_env && env_start == arg_end {
            true => len(env_end).filter(|n| *n >= args)?,
            false => args,
        };
        Some(Place {
            start: arg_start,
            args,
            room,
        })
    }

    /// Returns the bytes to write for `title`: the title, truncated to fit and padded with zeros.
    fn contents(&self, title: &str) -> Vec<u8> {
        let mut bytes = vec![0; self.room];
        let len = title.len().min(self.room - 1);
        bytes[..len].copy_from_slice(&title.as_bytes()[..len]);
        // A non-zero last byte makes the kernel stop at the first NUL instead of showing the
        // padding.
        if len < self.args - 1 {
            bytes[self.args - 1] = b'.';
        }
        bytes
    }
}

/// Makes the C library copy all environment variables. Returns whether that was possible.
fn copy_environment() -> bool {
    let all: Vec<_> = std::env::vars_os().collect();
    let can_be_set = |name: &OsStr| !name.is_empty() && !name.as_bytes().contains(&b'=');
    if !all.iter().all(|(name, _)| can_be_set(name)) {
        return false;
    }
    // Iterate in reverse, so that the first of two duplicate names wins.
    for (name, value) in all.iter().rev() {
        // SAFETY: the caller has verified that no other thread exists that could access the
        // environment.
        unsafe {
            std::env::remove_var(name);
            std::env::set_var(name, value);
        }
    }
    true
}

impl ProcTitle {
    /// Prepares for setting the title. Must be called while the process is single-threaded and its
    /// arguments are intact. `program` is the name under which it was started.
    ///
    /// # Errors
    /// Fails if the arguments cannot be located or other threads exist.
    pub fn new(program: &str) -> io::Result<ProcTitle> {
        let stat = std::fs::read_to_string("/proc/self/stat")?;
        let unknown = || io::Error::other("/proc/self/stat lacks the required fields");
        let (threads, addresses) = parse_stat(&stat).ok_or_else(unknown)?;
        if threads != 1 {
            return Err(io::Error::other("other threads are already running"));
        }
        let uses_env = copy_environment();
        Ok(ProcTitle {
            program: program.to_string(),
            place: Place::new(addresses, uses_env).ok_or_else(unknown)?,
        })
    }

    /// Returns the name under which the process was started.
    pub fn program(&self) -> &str {
        &self.program
    }

    /// Sets the title.
    ///
    /// # Errors
    /// Fails if `/proc/self/mem` is not writable.
    pub fn set(&self, title: &str) -> io::Result<()> {
        let memory = File::options().write(true).open("/proc/self/mem")?;
        // The program no longer uses this memory. See the module documentation.
        memory.write_all_at(&self.place.contents(title), self.place.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: Place = Place {
        start: 100,
        args: 6,
        room: 10,
    };

    #[test]
    fn stat_is_parsed_with_any_program_name() {
        let mut stat = "7 (a) b) (c) S".to_string();
        (4..=52).for_each(|n| stat += &format!(" {}", n * 10));
        assert_eq!(parse_stat(&stat), Some((200, [480, 490, 500, 510])));
        assert_eq!(parse_stat("7 (a) S 1 2 3"), None);
        assert_eq!(parse_stat(""), None);
    }

    #[test]
    fn environment_area_is_used_if_adjacent_to_the_arguments() {
        let room = |addresses, uses_env| Place::new(addresses, uses_env).map(|p| p.room);
        assert_eq!(Place::new([100, 106, 106, 110], true), Some(PLACE));
        assert_eq!(room([100, 106, 106, 110], false), Some(6));
        assert_eq!(room([100, 106, 107, 110], true), Some(6));
        assert_eq!(room([0, 0, 0, 0], true), None);
        assert_eq!(room([100, 100, 100, 110], true), None);
        assert_eq!(room([100, 106, 106, 102], true), None);
    }

    #[test]
    fn title_is_truncated_and_padded() {
        for (title, expect) in [
            ("abc", b"abc\0\0.\0\0\0\0"),
            ("abcd", b"abcd\0.\0\0\0\0"),
            ("abcde", b"abcde\0\0\0\0\0"),
            ("abcdef", b"abcdef\0\0\0\0"),
            ("abcdefghi", b"abcdefghi\0"),
            ("abcdefghijk", b"abcdefghi\0"),
        ] {
            assert_eq!(PLACE.contents(title), expect, "{title}");
        }
    }

    #[test]
    fn fails_if_other_threads_exist() {
        let (to, from) = std::sync::mpsc::channel::<()>();
        let other = std::thread::spawn(move || from.recv());
        let refused = ProcTitle::new("x").map(|_| ()).expect_err("two threads");
        assert!(refused.to_string().contains("other threads"), "{refused}");
        drop(to);
        assert!(other.join().expect("ended").is_err());
    }
}
