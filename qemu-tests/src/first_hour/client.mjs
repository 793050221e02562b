// What a program made with `@kubernetes/client-node` does first, in the namespace that it is told.

import { PassThrough } from "node:stream";
import * as k8s from "@kubernetes/client-node";

const namespace = process.argv[2];
const kc = new k8s.KubeConfig();
kc.loadFromDefault();
const api = kc.makeApiClient(k8s.CoreV1Api);

function expect(holds, what) {
  if (!holds) throw new Error(`unexpected: ${what}`);
}

function patchAs(strategy) {
  return k8s.setHeaderOptions("Content-Type", strategy);
}

/** Resolves with what comes first that contains `text`. */
function said(stream, text) {
  return new Promise((resolve, reject) => {
    let all = "";
    stream.on("data", (bytes) => {
      all += bytes;
      if (all.includes(text)) resolve(all);
    });
    stream.on("end", () => reject(new Error(`it says ${JSON.stringify(all)}`)));
    stream.on("error", reject);
  });
}

const steps = {
  async create() {
    await api.createNamespacedConfigMap({ namespace, body: { metadata: { name: "settings" }, data: { color: "blue" } } });
    const container = {
      name: "web", image: "busybox", imagePullPolicy: "IfNotPresent", command: ["httpd", "-f", "-p", "8080"],
    };
    const spec = { containers: [container], terminationGracePeriodSeconds: 1 };
    await api.createNamespacedPod({ namespace, body: { metadata: { name: "web" }, spec } });
  },
  async patch() {
    const body = { data: { color: "red" } };
    const patched = await api.patchNamespacedConfigMap(
      { name: "settings", namespace, body }, patchAs(k8s.PatchStrategy.MergePatch));
    expect(patched.data.color === "red", JSON.stringify(patched.data));
  },
  async apply() {
    const body = { apiVersion: "v1", kind: "ConfigMap", metadata: { name: "applied" }, data: { color: "green" } };
    const applied = await api.patchNamespacedConfigMap(
      { name: "applied", namespace, body, fieldManager: "client", force: true },
      patchAs(k8s.PatchStrategy.ServerSideApply));
    expect(applied.data.color === "green", JSON.stringify(applied.data));
  },
  watch() {
    return new Promise((resolve, reject) => {
      const isReady = (pod) => pod.status?.conditions?.some((it) => it.type === "Ready" && it.status === "True");
      const request = new k8s.Watch(kc).watch(
        `/api/v1/namespaces/${namespace}/pods`, { timeoutSeconds: 300 },
        (_, pod) => {
          if (isReady(pod)) {
            resolve();
            request.then((controller) => controller.abort());
          }
        },
        (error) => reject(error ?? new Error("the pod does not become ready")));
    });
  },
  async exec() {
    const output = new PassThrough();
    const done = said(output, "hello\n");
    await new k8s.Exec(kc).exec(namespace, "web", "web", ["echo", "hello"], output, null, null, false);
    await done;
  },
  async "port-forward"() {
    const [input, output] = [new PassThrough(), new PassThrough()];
    const done = said(output, "404");
    await new k8s.PortForward(kc).portForward(namespace, "web", [8080], output, null, input);
    input.write("GET /nothing HTTP/1.0\r\n\r\n");
    await done;
  },
};

for (const [name, step] of Object.entries(steps)) {
  try {
    await step();
    console.log(`${name}: ok`);
  } catch (error) {
    console.log(`${name}: ${`${error.message ?? error}`.split(/\s+/).join(" ")}`);
  }
}
process.exit(0);
