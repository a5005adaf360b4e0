//! Tests of the access rights that a file inherits from the file that it replaces.
#![cfg(target_os = "linux")]

use std::fs::Permissions;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};

use holdfast_raft_log::disk::copy_access_rights;
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

#[test]
fn group_permissions_are_inherited_only_with_the_group() {
    let old = tempfile::tempfile().unwrap();
    old.set_permissions(Permissions::from_mode(0o660)).unwrap();
    // Only root can give a file away. For other users, the root directory has a foreign owner.
    let is_root = fchown(&old, Some(4321), Some(4322)).is_ok();
    let old = match is_root {
        true => old.metadata().unwrap(),
        false => std::fs::metadata("/").unwrap(),
    };
    let mode = old.mode() & 0o7777;
    let inherited = || {
        let new = tempfile::tempfile().unwrap();
        copy_access_rights(&new, &old).unwrap();
        let new = new.metadata().unwrap();
        (new.uid(), new.gid(), new.mode() & 0o7777)
    };
    if is_root {
        assert_eq!(inherited(), (4321, 4322, mode));
    }
    // Capabilities belong to a thread, so other tests keep theirs.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut sets = capabilities(None).unwrap();
            sets.effective.remove(CapabilitySet::CHOWN);
            set_capabilities(None, sets).unwrap();
            let (_, gid, new) = inherited();
            let cleared = if gid == old.gid() { 0 } else { 0o070 };
            assert_eq!(new, mode & !cleared);
        });
    });
}
