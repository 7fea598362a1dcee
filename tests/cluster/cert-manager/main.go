// Runs cert-manager's controllers for Certificates and for SelfSigned and CA issuers against the
// cluster in $KUBECONFIG. cert-manager's own command is in a nested Go module that cannot be
// imported, but its controllers are in the published module.
package main

import (
	"context"
	"log"
	"os"

	"github.com/cert-manager/cert-manager/pkg/controller"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/ca"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/selfsigned"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/issuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/ca"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/selfsigned"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	kubeconfig := os.Getenv("KUBECONFIG")
	if kubeconfig == "" {
		log.Fatal("KUBECONFIG is not set; set it to the file of the test cluster")
	}
	ctx := context.Background()
	options := controller.ContextOptions{Kubeconfig: kubeconfig, KubernetesAPIQPS: 20, KubernetesAPIBurst: 50}
	factory := must(controller.NewContextFactory(ctx, options))
	stopped := make(chan error)
	for _, construct := range controller.Known() {
		one := must(construct(factory))
		go func() { stopped <- one.Run(1, ctx) }()
	}
	shared := must(factory.Build())
	never := make(chan struct{})
	shared.SharedInformerFactory.Start(never)
	shared.KubeSharedInformerFactory.Start(never)
	log.Fatal("a controller stopped: ", <-stopped)
}
