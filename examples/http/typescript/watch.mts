// Prints the variables under the prefix "config/", and prints them again after each change.
import { Client } from "raftcoord";

for await (const values of new Client().watchPrefix("config/")) {
  console.log(JSON.stringify(Object.fromEntries(values)));
}
