//! Detects that a function has changed the variables or tables of its library.

use std::collections::BTreeSet;
use std::ffi::c_int;
use std::ops::Range;

use crate::Stop;
use crate::vm::{Item, Lua};

/// The contents of all functions and tables that a function can reach.
pub(crate) struct Snapshot {
    /// The index on the stack of an array of values. It starts with the function itself.
    values: c_int,
    /// The position in `values` of each function or table, and those of its upvalues or of its keys and values.
    objects: Vec<(c_int, Range<c_int>)>,
}

impl Snapshot {
    /// Records the function on top of the stack. The stack must not shrink until [`Snapshot::check`].
    pub(crate) fn take(lua: Lua<'_>) -> Result<Snapshot, Stop> {
        lua.push_table(16);
        let (values, mut objects, mut seen) = (lua.top(), Vec::new(), BTreeSet::new());
        lua.push_copy(-2);
        lua.set_element(values, 1);
        let (mut position, mut end) = (1, 2);
        while position < end {
            let (start, object) = (end, lua.push_element(values, position));
            let can_change = object == Item::Function || (object == Item::Table && !lua.is_read_only(-1));
            if can_change && seen.insert(lua.address(-1)) {
                lua.charge(64)?;
                let mut cursor = 0;
                while object == Item::Table && lua.push_next(-1, &mut cursor) {
                    lua.check(0)?;
                    lua.set_element(values, end + 1);
                    lua.set_element(values, end);
                    end += 2;
                }
                while lua.push_upvalue(-1, end - start + 1) {
                    lua.set_element(values, end);
                    end += 1;
                }
                objects.push((position, start..end));
            }
            lua.pop(1);
            position += 1;
        }
        Ok(Snapshot { values, objects })
    }

    /// Fails with [`Stop::State`] if anything has changed.
    pub(crate) fn check(self, lua: Lua<'_>) -> Result<(), Stop> {
        let object = self.values + 1;
        // Compares the value on top with a recorded one, and pops it.
        let pop_same = |position| {
            let is_nan = |item| matches!(item, Item::Number(number) if number.is_nan());
            let (new, old) = (lua.get(-1), lua.push_element(self.values, position));
            // The body of a library cannot see `cjson`, so a function may fetch it at its first call. That is no state.
            let is_constant = || match new {
                Item::Table => lua.is_read_only(-2),
                Item::Function => !lua.push_upvalue(-2, 1),
                _ => false,
            };
            let is_same =
                lua.is_equal(-1, -2) || (is_nan(old) && is_nan(new)) || (old == Item::Nil && is_constant());
            lua.set_top(object);
            is_same
        };
        for (position, contents) in self.objects {
            lua.set_top(self.values);
            let is_same = if lua.push_element(self.values, position) == Item::Function {
                contents.zip(1..).all(|(old, number)| lua.push_upvalue(object, number) && pop_same(old))
            } else {
                let (mut cursor, mut count) = (0, 0);
                while lua.push_next(object, &mut cursor) {
                    lua.pop(2);
                    count += 2;
                }
                // The body of a library cannot set a metatable.
                count == contents.len()
                    && !lua.push_metatable(object)
                    && contents.step_by(2).all(|key| {
                        lua.push_element(self.values, key);
                        lua.look_up(object);
                        pop_same(key + 1)
                    })
            };
            if !is_same {
                return Err(Stop::State);
            }
        }
        Ok(())
    }
}
