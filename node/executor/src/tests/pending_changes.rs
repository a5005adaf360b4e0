//! Tests that a request for the node's report carries the changes that are not answered yet.

use super::Test;
use crate::connection::Close;
use crate::core::control::{ControlInbox, ReportTo, ToControl, control_queue};
use crate::core::pending_changes::Pending;
use crate::mailbox::ToExecutor;

fn pending(t: &mut Test, inbox: &mut ControlInbox) -> (bool, bool) {
    let observer = t.connect();
    t.send(observer, "HOLDFAST REPORT\n");
    match inbox.try_recv() {
        Ok(ToControl::Report(ReportTo::Client(_, _, Pending { leave, migration }))) => {
            (leave, migration)
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_change_is_pending_until_it_is_answered_even_if_its_client_has_gone() {
    let id = "a".repeat(40);
    let (none, leave, migration) = ((false, false), (true, false), (false, true));
    let migrate = format!("CLUSTER MIGRATESLOTS SLOTSRANGE 0 9 NODE {id}");
    for (witness, command, expected) in [
        ("no", "CLUSTER RESET HARD".to_owned(), leave),
        ("no", format!("cluster replicate {id}"), leave),
        ("no", migrate, migration),
        ("no", format!("CLUSTER FORGET {id}"), none),
        ("yes", format!("HOLDFAST LEAVE {id}"), leave),
        ("yes", "CLUSTER REPLICATE NO ONE".to_owned(), leave),
        ("yes", format!("CLUSTER REPLICATE {id}"), none),
    ] {
        let mut t = Test::with(false, &[("cluster-enabled", "yes"), ("witness", witness)]);
        let (control, mut inbox) = control_queue();
        t.ex.core.control = control;
        let client = t.connect();
        t.send(client, &format!("{command}\n"));
        let Ok(ToControl::Command { token, .. }) = inbox.try_recv() else {
            panic!("{command}: {}", t.read(client));
        };
        t.ex.core.close_client(client, Close::Now);
        t.pass(1);
        assert_eq!(pending(&mut t, &mut inbox), expected, "{command}");

        let bytes = b"+OK\r\n".to_vec();
        t.ex.on_message(ToExecutor::Reply { token, bytes });
        assert_eq!(pending(&mut t, &mut inbox), (false, false), "{command}");
    }
}
