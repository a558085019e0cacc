// Sets up the replica set, and checks a member. An exception fails the check.
const admin = db.getSiblingDB("admin");
const password = fs.readFileSync("/run/secrets/password", "utf8").trim();
const hello = db.hello();

if (!hello.setName && os.hostname() === "mongo-1") {
    // This fails unless all members are reachable and have never been in a replica set.
    const members = [1, 2, 3].map((slot) => ({ _id: slot, host: `mongo-${slot}:27017` }));
    rs.initiate({ _id: "rs0", members });
}
if (!hello.isWritablePrimary && !hello.secondary) throw new Error("not a primary or a secondary");
try {
    admin.auth("root", password);
} catch (error) {
    if (!hello.isWritablePrimary) throw error;
    // MongoDB allows this only from localhost, and only while there is no user.
    admin.createUser({ user: "root", pwd: password, roles: ["root"] });
    admin.auth("root", password);
}

if (process.env.CHECK === "safe") {
    const { members } = rs.status();
    const primary = members.find((member) => member.stateStr === "PRIMARY");
    if (!primary) throw new Error("there is no primary");
    for (const peer of members.filter((member) => !member.self && member !== primary)) {
        if (peer.stateStr !== "SECONDARY") throw new Error(`${peer.name} is ${peer.stateStr}`);
        if (primary.optimeDate - peer.optimeDate > 10000) throw new Error(`${peer.name} is behind`);
    }
}
