// The DRA test driver of Kubernetes with the levers that its own command leaves out: faults and the
// health of its one device. It prepares in v1beta1 only.
//
//	steered-driver NAME NODE KUBECONFIG KUBELET-DIRECTORY CDI-DIRECTORY
//
// Each line of its input is an order, answered with how often it was called to prepare and to
// unprepare, and how many claims are prepared.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"

	resource "k8s.io/api/resource/v1"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/dynamic-resource-allocation/kubeletplugin"
	"k8s.io/dynamic-resource-allocation/resourceslice"
	"k8s.io/kubernetes/test/e2e/dra/test-driver/app"
)

const device = "only"

func main() {
	if len(os.Args) != 6 {
		log.Fatal("usage: steered-driver NAME NODE KUBECONFIG KUBELET-DIRECTORY CDI-DIRECTORY")
	}
	name, node, kubeconfig, kubelet, cdi := os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	config, err := clientcmd.BuildConfigFromFlags("", kubeconfig)
	if err != nil {
		log.Fatal(err)
	}
	slices := []resourceslice.Slice{{Devices: []resource.Device{{Name: device}}}}
	pools := resourceslice.DriverResources{Pools: map[string]resourceslice.Pool{node: {Slices: slices}}}
	driver, err := app.StartPlugin(context.Background(), cdi, name, kubernetes.NewForConfigOrDie(config), node,
		app.FileOperations{DriverResources: &pools},
		app.Options{EnableHealthService: true},
		kubeletplugin.NodeV1(false),
		kubeletplugin.PluginDataDirectoryPath(filepath.Join(kubelet, "plugins", name)),
		kubeletplugin.RegistrarDirectoryPath(filepath.Join(kubelet, "plugins_registry")))
	if err != nil {
		log.Fatal(err)
	}
	defer driver.Stop()
	mend := func() {}
	for orders := bufio.NewScanner(os.Stdin); orders.Scan(); {
		switch order, rest, _ := strings.Cut(orders.Text(), " "); order {
		case "fail-prepare":
			mend = driver.SetNodePrepareResourcesFailureMode()
		case "fail-unprepare":
			mend = driver.SetNodeUnprepareResourcesFailureMode()
		case "mend":
			mend()
		case "Healthy", "Unhealthy":
			driver.HealthControlChan <- app.DeviceHealthUpdate{PoolName: node, DeviceName: device, Health: order, Message: rest}
		case "count":
		default:
			log.Fatalf("no such order: %s", order)
		}
		fmt.Println(driver.CountCalls("/NodePrepareResources"), driver.CountCalls("/NodeUnprepareResources"),
			len(driver.GetPreparedResources()))
	}
}
