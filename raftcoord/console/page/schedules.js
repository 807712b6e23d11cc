// The Schedules view, and a schedule's details.

import { badge, clientsOf, command, empty, facts, find, make, note, quiet, written } from "./dom.js";
import { number } from "./format.js";
import { nameButton } from "./route.js";
import { filtered, NAME, numeric } from "./table.js";

const state = (row) => [
  row.is_prevented ? badge("bad", "Blocked") : row.has_runner ? badge("", row.next ? "Scheduled" : "Finished") : badge("warn", "No worker"),
  row.notes && make("div", {}, quiet(written(row.notes))),
];

export const showSchedules = filtered(
  find("#schedules"),
  [
    NAME,
    { title: "State", cell: state, sort: (row) => -row.is_prevented },
    { title: "Schedule", cell: (row) => written(row.times) },
    { title: "Queue", cell: (row) => nameButton(row.into), sort: (row) => row.into.name },
    { title: "Next run", cell: (row) => row.next, sort: (row) => row.next_at },
    { title: "Last run", cell: (row) => row.last, sort: (row) => row.last },
    numeric("Missed", (row) => row.missed),
  ],
  () => empty("No schedules", "A schedule puts an item in a queue at fixed times. Create one with `raftcoord schedule`."),
  (row) => [row.name, row.into.name],
);

export const scheduleDetails = ({ schedule, holders }) => [
  facts(
    [
      ["State", state(schedule)],
      ["Schedule", written(schedule.times)],
      ["Queue", nameButton(schedule.into)],
      ["Next run", schedule.next || "None"],
      ["Last run", schedule.last || "None"],
      ["Missed runs", number(schedule.missed)],
      ["Run by", holders.length ? clientsOf(holders) : null],
    ],
    "rows",
  ),
  schedule.removing && [note("To delete this schedule:"), command(schedule.removing)],
];
