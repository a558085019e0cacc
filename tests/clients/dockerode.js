// Runs a service through its lifecycle with dockerode, and prints the results as JSON.
const { createRequire } = require("module");
const Docker = createRequire(process.argv[2] + "/")("dockerode");
const docker = new Docker();
const IMAGE = "skep-test/busybox:1";

async function running(name, count) {
  for (;;) {
    const filters = { service: [name], "desired-state": ["running"] };
    const tasks = await docker.listTasks({ filters: JSON.stringify(filters) });
    const runningTasks = tasks.filter((task) => task.Status.State === "running");
    if (runningTasks.length === count) return runningTasks;
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

async function main() {
  const seen = {};
  const network = await docker.createNetwork({ Name: "back", Driver: "overlay" });
  const config = await docker.createConfig({ Name: "conf", Data: "aGVsbG8=" });
  const created = await docker.createService({
    Name: "web",
    TaskTemplate: {
      ContainerSpec: { Image: IMAGE, Args: ["sleep", "10000"], StopSignal: "KILL" },
      Networks: [{ Target: network.id }],
    },
    Mode: { Replicated: { Replicas: 2 } },
  });
  const service = docker.getService(created.id || created.ID);
  seen.tasks = (await running("web", 2)).map((task) => task.Slot).sort();
  const { Spec, Version } = await service.inspect();
  Spec.Mode.Replicated.Replicas = 3;
  await service.update({ version: Version.Index, ...Spec });
  await running("web", 3);
  seen.services = (await docker.listServices()).map((item) => item.Spec.Name);
  seen.nodes = (await docker.listNodes()).map((node) => node.Description.Hostname).sort();
  seen.swarm = (await docker.info()).Swarm.LocalNodeState;
  const logs = await service.logs({ stdout: true, stderr: true, tail: 10 });
  seen.logs = logs.toString();
  await service.remove();
  seen.gone = await service.inspect().catch((error) => error.statusCode);
  await docker.getConfig(config.id || config.ID).remove();
  for (;;) {
    if (await network.remove().then(() => true, () => false)) break;
    await new Promise((resolve) => setTimeout(resolve, 200));
  }
  console.log(JSON.stringify(seen));
}

main();
