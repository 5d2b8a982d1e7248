const { Request, Subscriber } = require("zeromq");
const { decode } = require("@msgpack/msgpack");

async function requestSnapshot(address) {
  for (;;) {
    const socket = new Request({ receiveTimeout: 5000, linger: 0 });
    try {
      socket.connect(address);
      await socket.send("snapshot");
      return decode((await socket.receive())[0]);
    } catch (error) {
      if (error.code !== "EAGAIN") throw error; // after a timeout, retry with a new socket
    } finally {
      socket.close();
    }
  }
}

async function main(eventsAddress, snapshotAddress) {
  const events = new Subscriber({ receiveHighWaterMark: 50000 });
  events.subscribe("");
  events.connect(eventsAddress);
  let seen = null;
  let oldEpoch = null;
  for await (const [topic, header, body] of events) {
    const { epoch, family_number: number } = decode(header);
    if (epoch === oldEpoch) continue;
    const family = topic.toString().split(".")[0];
    if (seen === null || seen.epoch !== epoch || number > (seen.numbers[family] ?? 0) + 1) {
      seen = await requestSnapshot(snapshotAddress);
      console.log("members:", ...seen.members.map((member) => member.name));
    }
    if (epoch !== seen.epoch) {
      oldEpoch = epoch; // the bus restarted after it sent this message
      continue;
    }
    if (number <= (seen.numbers[family] ?? 0)) continue; // it is included in the snapshot
    seen.numbers[family] = number;
    console.log(topic.toString(), decode(body));
  }
}
main(process.argv[2], process.argv[3]);
