//! Adds the names of the keys in which copies differ. Reports omit them, because the status page
//! shows what they contain without a login.

use crate::common::observer::connect;
use holdfast_client::Target;
use holdfast_planner::status::{COPIES_DIFFER, Status};
use holdfast_resp::reply::Reply;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn name_keys(status: &mut Status, login: &Target) {
    for problem in status
        .problems
        .iter_mut()
        .filter(|it| it.kind == COPIES_DIFFER)
    {
        if let Some(keys) = problem.node.as_ref().and_then(|node| keys_of(node, login)) {
            problem.message += &format!(": {keys}");
        }
    }
}

/// Returns `None` if the node does not answer, or the user may not see any of the keys.
fn keys_of(node: &str, login: &Target) -> Option<String> {
    let mut connection = connect(login, node, TIMEOUT).ok()?;
    let Ok(Reply::Array(keys)) = connection.query(&["HOLDFAST", "DIFFERENCES"]) else {
        return None;
    };
    let keys = Vec::from_iter(keys.iter().filter_map(describe));
    (!keys.is_empty()).then(|| keys.join(", "))
}

fn describe(key: &Reply) -> Option<String> {
    let Reply::Array(pair) = key else { return None };
    let [Reply::Int(db), name] = &pair[..] else {
        return None;
    };
    let name = name.as_bytes()?.escape_ascii();
    Some(match db {
        0 => format!("\"{name}\""),
        db => format!("\"{name}\" (database {db})"),
    })
}
