//! Copies a primary's users to its proxies: all at first, and then those that change.
//!
//! A message has one line per user, as in an ACL file. In [`Type::ChangedUsers`], `deleted NAME`
//! stands for a user that no longer exists.

use super::wire::{self, Type};
use crate::acl::Access;
use crate::core::Core;
use crate::settings::Tree;
use holdfast_acl::{Changes, Consequences, Users};

/// The line of each user, by name.
pub(crate) type Lines = Tree<Vec<u8>>;

/// Appends the message for `changes`. A restricted proxy gets no password hashes.
pub(super) fn put(out: &mut Vec<u8>, users: &Users, changes: &Changes, is_restricted: bool) {
    let of = match (changes.is_reset, is_restricted) {
        (false, _) => Type::ChangedUsers,
        (true, false) => Type::Users,
        (true, true) => Type::Rules,
    };
    wire::put_with(out, of, |out| {
        for name in &changes.names {
            out.extend(match users.describe(name) {
                Some(line) if is_restricted => without_passwords(&line),
                Some(line) => line,
                None => [b"deleted ", *name, b"\n"].concat(),
            });
        }
    });
}

fn without_passwords(line: &[u8]) -> Vec<u8> {
    // The first two words are `user` and the name.
    let words = line.split(|it| *it == b' ').enumerate();
    let kept = words.filter(|(at, word)| *at < 2 || !word.starts_with(b"#"));
    kept.map(|it| it.1).collect::<Vec<_>>().join(&b' ')
}

/// Adds a message to `lines`, and returns the names in it.
pub(super) fn read(lines: &mut Lines, body: &[u8]) -> Vec<Vec<u8>> {
    let read_line = |line: &[u8]| {
        let name = line.split(|it| *it == b' ').nth(1)?;
        match line.starts_with(b"user ") {
            true => lines.insert(name.into(), line.into()),
            false => lines.remove(name),
        }
        Some(name.to_vec())
    };
    body.split(|it| *it == b'\n')
        .filter_map(read_line)
        .collect()
}

/// Makes the proxy's users those in `lines`. `applied` is what they are now, if that is known. A
/// user whose rules this version cannot parse loses all access.
pub(super) fn mirror(core: &mut Core, access: &mut Access, applied: Option<&Lines>, lines: &Lines) {
    let (users, mut all) = (&mut access.users, Consequences::default());
    let names = match applied {
        Some(applied) => lines.differences(applied),
        None => lines.differences(
            &users
                .iter()
                .map(|it| (it.name().into(), Vec::new()))
                .collect(),
        ),
    };
    for name in names {
        let mut update = |line: &[u8]| {
            let updated = users.update(core.table, "the primary's users", line);
            updated
                .inspect_err(|it| tracing::warn!("A user cannot use this proxy: {}", it.0))
                .ok()
        };
        let updated = match lines.get(&name).and_then(|line| update(line)) {
            None if name == b"default" => update(b"user default off"),
            updated => updated,
        };
        match updated {
            Some(Consequences { gone, narrowed }) => {
                all.gone.extend(gone);
                all.narrowed.extend(narrowed);
            }
            None => all.gone.extend(users.delete(&name)),
        }
    }
    access.after_users_change(core, None, &all);
}
