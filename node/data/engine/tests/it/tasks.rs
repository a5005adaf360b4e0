//! Tests the rules that make a paused task's access to the engine sound.

use std::cell::RefCell;
use std::rc::Rc;

use holdfast_engine::derived::Clock;
use holdfast_engine::task::{Slice, Stack, Task};
use holdfast_fixtures::Node;

#[test]
fn a_task_reads_only_the_engine_of_its_current_slice() {
    let found = Rc::new(RefCell::new(Vec::new()));
    let log = Rc::clone(&found);
    let mut task = Task::new(Stack::allocate().unwrap(), Clock::default(), move |scope| {
        for _ in 0..4 {
            let reading = scope.read();
            // This must not pause, because a reading exists.
            scope.poll();
            log.borrow_mut().push(reading.stored(0, b"k").is_some());
            drop(reading);
            scope.poll();
        }
    });
    for command in ["SET k v", "SET other v", "SET k v"] {
        let mut node = Box::new(Node::new(false, 5));
        node.run(command);
        assert!(task.resume(&node.engine, None, Slice::of_ns(0)).is_none());
    }
    // The task runs to its end without an engine.
    drop(task);
    assert_eq!(*found.borrow(), [true, false, true, false]);
}
